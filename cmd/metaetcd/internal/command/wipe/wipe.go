package wipe

import (
	"bytes"
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"io"
	"slices"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"

	"github.com/metaetcd/metaetcd/cmd/metaetcd/internal/cli"
	"github.com/metaetcd/metaetcd/internal/clock"
	"github.com/metaetcd/metaetcd/internal/etcd/request"
	"github.com/metaetcd/metaetcd/internal/etcd/scan"
	"github.com/metaetcd/metaetcd/internal/etcd/wire"
	"github.com/metaetcd/metaetcd/internal/format"
	"github.com/metaetcd/metaetcd/internal/keyspace"
	"github.com/metaetcd/metaetcd/internal/syncutil"
)

// wipe empties all clusters. It needs only deletes, which a full etcd still accepts. Wherever
// it is interrupted, no process serves a part of the keys, and another run can finish:
//
//  1. Take over an unfinished import, which stops its importer. Delete every member's
//     fence. No write commits without it, and no process opens such a member.
//  2. Empty the coordinator, while the members' records still prove whose it is.
//  3. Delete each member's keys, a page at a time. Skip this step if an import could be
//     completed without them.
//  4. Delete the rest of each member, with its record, in one transaction.
func (s *site) wipe(ctx context.Context, out io.Writer) error {
	err := s.eachMember(ctx, func(ctx context.Context, m *member) error {
		if err := m.stopImporter(ctx); err != nil {
			return err
		}
		_, err := m.delete(ctx, keyspace.RangeOf([]byte(format.KeyFence), nil))
		return err
	})
	if err != nil {
		return err
	}
	if _, err := s.coordinator.Txn(ctx, request.Only(deletion(keyspace.Prefix([]byte(clock.Prefix))))); err != nil {
		return err
	}
	progress := cli.NewLateProgress(out, "keys deleted", s.keys())
	defer progress.Done()
	mayComplete := slices.ContainsFunc(s.members, func(m *member) bool { return m.mayComplete })
	return s.eachMember(ctx, func(ctx context.Context, m *member) error {
		if !mayComplete {
			if err := m.deleteKeys(ctx, progress); err != nil {
				return err
			}
		}
		revision, err := m.delete(ctx, keyspace.From([]byte{0}))
		if err != nil {
			return err
		}
		return m.compact(ctx, revision)
	})
}

func (s *site) eachMember(ctx context.Context, f func(context.Context, *member) error) error {
	return syncutil.FanOut(ctx, len(s.members), func(ctx context.Context, i int) error { return f(ctx, s.members[i]) })
}

// stopImporter names another run in the record of an import that is not sealed. An importer
// is no listed process, so one may still be running.
func (m *member) stopImporter(ctx context.Context) error {
	if !m.isImporting() || m.mayComplete {
		return nil
	}
	record, err := format.ParseImport(m.record.Value)
	if err != nil {
		return wire.WithMember(m.Name, err)
	}
	record.Run = rand.Text()
	taken := record.Encode()
	resp, err := m.Txn(ctx, &pb.TxnRequest{
		Compare: []*pb.Compare{request.ValueIs(m.record.Key, m.record.Value)},
		Success: []*pb.RequestOp{request.Set(format.KeyImport, taken)},
		Failure: []*pb.RequestOp{request.Get(format.KeyImport)}, // This may be a repeated request.
	})
	switch {
	case wire.IsFull(err):
		m.mayComplete = true
		return nil
	case err != nil:
		return err
	case !resp.Succeeded && !bytes.Equal(request.Found(resp.Responses[0]).GetValue(), taken):
		return m.changedError()
	}
	m.record.Value = taken
	return nil
}

func (m *member) changedError() error {
	return fmt.Errorf("member %s has changed since it was inspected", m.Name)
}

func deletion(keys keyspace.Range) *pb.RequestOp {
	return request.Delete(&pb.DeleteRangeRequest{Key: keys.Key, RangeEnd: keys.End})
}

// delete deletes a range if the member still has the record that was inspected, and returns
// the member's revision. A repeated request may find that it has already emptied the member.
func (m *member) delete(ctx context.Context, keys keyspace.Range) (revision int64, err error) {
	resp, err := m.Txn(ctx, &pb.TxnRequest{
		Compare: []*pb.Compare{request.ValueIs(m.record.Key, m.record.Value)},
		Success: []*pb.RequestOp{deletion(keys)},
		Failure: []*pb.RequestOp{request.Range(&pb.RangeRequest{Key: []byte{0}, RangeEnd: []byte{0}, CountOnly: true})},
	})
	if err == nil && !resp.Succeeded && resp.Responses[0].GetResponseRange().Count > 0 {
		err = m.changedError()
	}
	return resp.GetHeader().GetRevision(), err
}

// deleteKeys deletes the user keys in pages, because one large deletion stalls an etcd.
func (m *member) deleteKeys(ctx context.Context, progress *cli.Progress) error {
	all := scan.UserKeys()
	return m.Scan(ctx, all.Key, all.End, true, func(page *pb.RangeResponse) error {
		first, last := page.Kvs[0].Key, page.Kvs[len(page.Kvs)-1].Key
		_, err := m.delete(ctx, keyspace.RangeOf(first, append(slices.Clip(last), 0)))
		progress.Add(int64(len(page.Kvs)))
		return err
	})
}

// compact frees the deleted keys' space for the next import. An etcd user that may not
// compact can still wipe.
func (m *member) compact(ctx context.Context, revision int64) error {
	err := wire.WhileTransient.Do(ctx, func(ctx context.Context) error {
		_, err := m.KV.Compact(ctx, &pb.CompactionRequest{Revision: revision, Physical: true})
		return err
	})
	if errors.Is(err, rpctypes.ErrGRPCCompacted) || errors.Is(err, rpctypes.ErrGRPCPermissionDenied) {
		return nil
	}
	return wire.WithMember(m.Name, err)
}
