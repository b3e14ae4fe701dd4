package importer

import (
	"bytes"
	"cmp"
	"context"
	"fmt"
	"slices"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/metaetcd/metaetcd/cmd/metaetcd/internal/auth/authstate"
	"github.com/metaetcd/metaetcd/internal/etcd/request"
	"github.com/metaetcd/metaetcd/internal/format"
	"github.com/metaetcd/metaetcd/internal/lease"
)

// A grant and a change of users take no revision. This file finds those that the members
// lack. A run that resumes a sealed import has imported nothing, so it asks the clusters.

// missedLease describes a live lease of a source that was not imported, or returns "".
func (j *job) missedLease(ctx context.Context) (string, error) {
	imported, err := j.importedLeases(ctx)
	if err != nil {
		return "", err
	}
	for i, s := range j.sources.list {
		if s.etcd == nil || s.isKine() {
			continue
		}
		listed, err := s.etcd.Leases(ctx)
		if err != nil {
			return "", fmt.Errorf("listing the leases of %v: %w", s, err)
		}
		for _, l := range listed.Leases {
			candidates := j.sources.leases.candidates(i, int64(l.ID))
			if slices.ContainsFunc(candidates, func(id int64) bool { return imported[id] }) {
				continue
			}
			left, err := s.etcd.TimeToLive(ctx, l.ID) // The list may lag.
			if err != nil {
				return "", fmt.Errorf("reading lease %x of %v: %w", l.ID, s, err)
			}
			if left.TTL > 0 {
				return fmt.Sprintf("grant of the lease %x", l.ID), nil
			}
		}
	}
	return "", nil
}

// importedLeases returns the IDs of the leases whose records the members have.
func (j *job) importedLeases(ctx context.Context) (map[int64]bool, error) {
	ids := map[int64]bool{}
	if j.filling.Sealed == 0 {
		for id := range j.leases.imported {
			ids[id] = true
		}
		return ids, nil
	}
	from, end := format.LeaseRange()
	err := j.target.writers[0].Scan(ctx, from, end, true, func(page *pb.RangeResponse) error {
		for _, kv := range page.Kvs {
			ids[format.LeaseOf(kv.Key)] = true
		}
		return nil
	})
	return ids, err
}

// recallExpiries tells a resumed run when the sources' leases can expire.
func (j *job) recallExpiries(ctx context.Context) error {
	asked := time.Now()
	kv, timers := j.coordinator()
	remaining, err := lease.RemainingOnSource(ctx, kv, timers)
	for id, left := range remaining {
		for _, s := range j.sources.list { // A lease that has kept its ID is on one source only.
			s.expiries.Note(id, asked, left, left)
		}
	}
	return err
}

// missedAuth describes a change of the source's users and roles that was not imported,
// or returns "".
func (j *job) missedAuth(ctx context.Context) (string, error) {
	if j.etcd == nil || j.SkipAuth {
		return "", nil
	}
	enabled, revision, err := authStatus(ctx, j.etcd)
	if err != nil {
		return "", fmt.Errorf("reading the source's users and roles: %w", err)
	}
	if revision != 0 && revision == j.authRevision && enabled == j.authEnabled {
		return "", nil
	}
	theirs, err := liveAuth(ctx, j.etcd)
	if err != nil {
		return "", fmt.Errorf("reading the source's users and roles: %w", err)
	}
	resp, err := j.target.writers[0].Txn(ctx, &pb.TxnRequest{Success: request.ReadAuth(true)})
	if err != nil {
		return "", err
	}
	stored, err := request.ParseAuth(resp.Responses)
	if err != nil {
		return "", err
	}
	// Clients of a complete meta cluster may have changed its users, or added the first.
	changedSince := stored.Generation > 1 || (j.filling.Done && hasNoAuth(&theirs))
	if changedSince {
		return "", nil
	}
	ours := &authstate.State{}
	if stored.Generation != 0 {
		if ours, err = authstate.Decode(stored.State); err != nil {
			return "", err
		}
	}
	if same, err := isSameAuth(&theirs, ours); same || err != nil {
		return "", err
	}
	return "change of the users or roles", nil
}

// isSameAuth compares two states apart from their secrets, which it overwrites.
func isSameAuth(a, b *authstate.State) (bool, error) {
	if hasNoAuth(a) && hasNoAuth(b) {
		return true, nil
	}
	tokenKey := authstate.NewTokenKey()
	encode := func(s *authstate.State) ([]byte, error) {
		s.Revision = max(s.Revision, 1) // as in sourceAuth
		s.TokenKey = tokenKey
		for _, user := range s.Users {
			user.Password = nil
		}
		return s.Encode()
	}
	first, firstErr := encode(a)
	second, secondErr := encode(b)
	return bytes.Equal(first, second), cmp.Or(firstErr, secondErr)
}
