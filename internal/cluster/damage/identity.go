package damage

import (
	"context"
	"errors"
	"fmt"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/metaetcd/metaetcd/internal/cluster/topology"
	"github.com/metaetcd/metaetcd/internal/etcd/wire"
	"github.com/metaetcd/metaetcd/internal/format"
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
		seen := id.guard.memory()
		if seen.Foreign != nil {
			seen.Revision = max(seen.Revision, seen.Foreign.Revision-1)
		}
		emptied := seen.Revision > 0 && resp.Header.GetRevision() > seen.Revision
		return (&Error{Member: id.guard.name, Kind: Empty, Detail: wrong.Finding, emptied: emptied}).Refusal()
	case errors.Is(wrong, format.ErrMalformed):
		return id.guard.refusal(BadRecords, "%s", wrong.Finding)
	default:
		return wrong
	}
}

// records are those that every member has, apart from its topology and its slots.
var records = []string{format.KeyFence, format.KeyClock, format.KeyCompacted, format.KeyLock}

// Prepare implements wire.Examiner.
func (id identity) Prepare(ctx context.Context) { id.guard.monitor.refresh(ctx) }

// Examine implements wire.Examiner.
func (id identity) Examine(ctx context.Context, read wire.ReadKey) (*wire.RefusedError, error) {
	return id.guard.compare(ctx, read)
}

// Examine fails unless the member has its records and has not gone back. If it has,
// the connections that were admitted on less evidence are examined again.
func (g *Guard) Examine(ctx context.Context) error {
	to := g.attached()
	wrong, err := g.examine(ctx, readerOf(to.kv))
	if wrong != nil {
		err = wrong
		to.forget()
	}
	g.Observe(err)
	return wire.WithMember(g.name, err)
}

// examine refuses a server whose records are missing, malformed or behind.
func (g *Guard) examine(ctx context.Context, read wire.ReadKey) (*wire.RefusedError, error) {
	g.monitor.refresh(ctx)
	return g.compare(ctx, read)
}

// compare is examine for a caller that has just refreshed the witnesses.
func (g *Guard) compare(ctx context.Context, read wire.ReadKey) (*wire.RefusedError, error) {
	// Take the positions before the reads. The member moves on meanwhile.
	passed := g.passed()
	found, err := readRecords(ctx, read, 0, records...)
	if err != nil {
		return nil, err
	}
	for i, resp := range found {
		if len(resp.Kvs) == 0 {
			return g.refusal(BadRecords, "has lost its record %q", records[i]), nil
		}
	}
	_, _, fenceErr := format.ParsePair(found[0].Kvs[0].Value)
	_, clockErr := format.ParseClock(found[1].Kvs[0].Value)
	_, compactedErr := format.ParseNumber(found[2].Kvs[0].Value)
	_, _, lockErr := format.ParseHolder(found[3].Kvs[0].Value)
	for i, err := range []error{fenceErr, clockErr, compactedErr, lockErr} {
		if err != nil {
			return g.refusal(BadRecords, "has a malformed record %q", records[i]), nil
		}
	}
	for _, p := range passed {
		switch how, err := p.missed(ctx, positionOf(found[0], found[1]), read); {
		case err != nil:
			return nil, err
		case how != "":
			detail := "has gone back, as if restored from a snapshot: " + how
			return (&Error{Member: g.name, Kind: GoneBack, Detail: detail, missed: p}).Refusal(), nil
		}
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
