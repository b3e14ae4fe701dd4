package damage

import (
	"context"
	"errors"
	"fmt"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"

	"github.com/metaetcd/metaetcd/internal/etcd/wire"
	"github.com/metaetcd/metaetcd/internal/format"
	"github.com/metaetcd/metaetcd/internal/syncutil"
)

// This file has the one check for a rollback.

// Position is a point that a member's history has passed.
type Position struct {
	Revision int64 `json:"revision"`
	Epoch    int64 `json:"epoch"`
	Highest  int64 `json:"highest"` // stamp or fence
	// Exact says that the member had this epoch and this highest stamp at Revision.
	// Otherwise the three figures are only lower bounds.
	Exact bool `json:"exact,omitempty"`
}

// later returns the position with the higher revision, or else p.
func (p Position) later(o Position) Position {
	if o.Revision > p.Revision {
		return o
	}
	return p
}

// positionOf returns the position that the records `fence` and `clock` show. The
// fence also covers a clock record that release 0.2 has lowered.
func positionOf(fence, clock *pb.RangeResponse) Position {
	p := Position{Revision: fence.Header.GetRevision()}
	for _, kv := range fence.Kvs {
		p.Epoch, p.Highest, _ = format.ParsePair(kv.Value) // A malformed record shows nothing.
	}
	for _, kv := range clock.Kvs {
		c, _ := format.ParseClock(kv.Value)
		p.Highest = max(p.Highest, c.Highest)
	}
	return p
}

// missed says how a server that is at now has missed p, or returns "" if it has not.
//
// A server that is behind p has missed p. New writes can carry such a server past p,
// so a server that is ahead is also read as of p's revision. If it reached that
// revision through different writes, it had a later epoch or later stamps by then,
// and no further write can hide that.
func (p Position) missed(ctx context.Context, now Position, read wire.ReadKey) (string, error) {
	const behind = "its %s is %d, and was %d"
	switch {
	case now.Revision < p.Revision:
		return fmt.Sprintf(behind, "own revision", now.Revision, p.Revision), nil
	case now.Epoch < p.Epoch:
		return fmt.Sprintf(behind, "epoch", now.Epoch, p.Epoch), nil
	case now.Highest < p.Highest:
		return fmt.Sprintf(behind, "highest stamp", now.Highest, p.Highest), nil
	case !p.Exact, now.Epoch == p.Epoch && now.Highest == p.Highest:
		return "", nil
	}
	found, err := readRecords(ctx, read, p.Revision, format.KeyFence, format.KeyClock)
	switch {
	case errors.Is(err, rpctypes.ErrGRPCCompacted):
		return "", nil
	case err != nil:
		return "", err
	}
	if then := positionOf(found[0], found[1]); then.Epoch > p.Epoch || then.Highest > p.Highest {
		return fmt.Sprintf("its own revision %d is not the one that it was", p.Revision), nil
	}
	return "", nil
}

// readRecords reads some keys as of a member revision, or now if that is 0.
func readRecords(ctx context.Context, read wire.ReadKey, rev int64, keys ...string) ([]*pb.RangeResponse, error) {
	found := make([]*pb.RangeResponse, len(keys))
	return found, syncutil.FanOut(ctx, len(keys), func(ctx context.Context, i int) (err error) {
		found[i], err = read(ctx, []byte(keys[i]), rev)
		return err
	})
}

// readerOf returns a wire.ReadKey whose reads are linearizable.
func readerOf(kv pb.KVClient) wire.ReadKey {
	return func(ctx context.Context, key []byte, rev int64) (*pb.RangeResponse, error) {
		return kv.Range(ctx, &pb.RangeRequest{Key: key, Revision: rev})
	}
}

// Origin returns the member revision after which a member's whole log can be searched
// for foreign writes: the revision of the first topology record that has the member
// in the layout. What an import, an upgrade or a mover wrote before would look
// foreign.
func Origin(ctx context.Context, kv pb.KVClient) (origin int64, err error) {
	for rev := int64(0); origin != 1; rev = origin - 1 {
		resp, err := readerOf(kv)(ctx, []byte(format.KeyTopology), rev)
		switch {
		case errors.Is(err, rpctypes.ErrGRPCCompacted):
			return origin, nil
		case err != nil || len(resp.Kvs) == 0:
			return origin, err
		}
		if origin > 0 && !isOfAMember(resp.Kvs[0].Value) {
			break
		}
		origin = resp.Kvs[0].ModRevision
	}
	return origin, nil
}

// isOfAMember reports whether a topology record has its own etcd in its layout.
func isOfAMember(record []byte) bool {
	t, err := format.ParseTopology(record)
	return err == nil && t.Layout().Number(t.Member) != 0
}
