package damage

import (
	"context"
	"errors"
	"fmt"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/metaetcd/metaetcd/internal/cluster/topology"
	"github.com/metaetcd/metaetcd/internal/cluster/wire"
	"github.com/metaetcd/metaetcd/internal/format"
	"github.com/metaetcd/metaetcd/internal/syncutil"
)

// identity is a member's identity together with its past. A restored snapshot has
// the one, but not the other. It implements wire.Examiner.
type identity struct {
	topology.Identity
	guard *Guard
}

// Check implements wire.Identity. It tells damage from another member's server.
func (id identity) Check(resp *pb.RangeResponse) *wire.RefusedError {
	switch wrong := id.Identity.Check(resp); {
	case wrong == nil:
		return nil
	case errors.Is(wrong, topology.ErrLostMember):
		return id.guard.refusal(Empty, "%s", wrong.Finding)
	case errors.Is(wrong, format.ErrMalformed):
		return id.guard.refusal(BadRecords, "%s", wrong.Finding)
	default:
		return wrong
	}
}

// records are those that every member has, apart from its topology and its slots.
var records = [...]string{format.KeyFence, format.KeyClock, format.KeyCompacted, format.KeyLock}

// Examine implements wire.Examiner.
func (id identity) Examine(ctx context.Context, read wire.ReadKey) (*wire.RefusedError, error) {
	return id.guard.examine(ctx, read)
}

// examine refuses a server whose records are missing, malformed or behind.
func (g *Guard) examine(ctx context.Context, read wire.ReadKey) (*wire.RefusedError, error) {
	// Take the figures before the reads. The member moves on meanwhile.
	least := g.least(ctx)
	var found [len(records)]*pb.RangeResponse
	err := syncutil.FanOut(ctx, len(records), func(ctx context.Context, i int) (err error) {
		found[i], err = read(ctx, []byte(records[i]))
		return err
	})
	if err != nil {
		return nil, err
	}
	for i, resp := range found {
		if len(resp.Kvs) == 0 {
			return g.refusal(BadRecords, "has lost its record %q", records[i]), nil
		}
	}
	epoch, fence, fenceErr := format.ParsePair(found[0].Kvs[0].Value)
	clock, clockErr := format.ParseClock(found[1].Kvs[0].Value)
	_, compactedErr := format.ParseNumber(found[2].Kvs[0].Value)
	_, _, lockErr := format.ParseHolder(found[3].Kvs[0].Value)
	for i, err := range []error{fenceErr, clockErr, compactedErr, lockErr} {
		if err != nil {
			return g.refusal(BadRecords, "has a malformed record %q", records[i]), nil
		}
	}
	const goneBack = "has gone back, as if restored from a snapshot: its %s is %d, and was %d"
	// The fence also covers a clock record that release 087d858 has lowered.
	switch rev, highest := found[0].Header.GetRevision(), max(fence, clock.Highest); {
	case rev < least.Revision:
		return g.refusal(GoneBack, goneBack, "own revision", rev, least.Revision), nil
	case epoch < least.Epoch:
		return g.refusal(GoneBack, goneBack, "epoch", epoch, least.Epoch), nil
	case highest < least.Highest:
		return g.refusal(GoneBack, goneBack, "highest stamp", highest, least.Highest), nil
	}
	return nil, nil
}

func (g *Guard) refusal(kind Kind, detail string, args ...any) *wire.RefusedError {
	return (&Error{Member: g.name, Kind: kind, Detail: fmt.Sprintf(detail, args...)}).Refusal()
}

// refusedFor returns the damage for which a connection was refused, or nil if err
// is anything else.
func refusedFor(err error) *Error {
	refused, ok := errors.AsType[*wire.RefusedError](err)
	if !ok {
		return nil
	}
	d, ok := errors.AsType[*Error](refused.Cause)
	if !ok || d.Lasting() {
		return nil
	}
	at := *d
	at.Endpoint = refused.Endpoint
	return &at
}
