package lease

import (
	"context"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/metaetcd/metaetcd/internal/etcd/request"
	"github.com/metaetcd/metaetcd/internal/etcd/wire"
	"github.com/metaetcd/metaetcd/internal/format"
	"github.com/metaetcd/metaetcd/internal/syncutil"
)

// Census is what the coordinator and some members know of all leases, by id. It
// gives an etcd that replaces a member its records.
//
// It need not be current. The etcd is then like a member that was unavailable
// since: it lacks the later grants, and still has those that have ended.
type Census map[int64]format.LeaseRecord

// censusPage is the number of records that TakeCensus reads at once.
const censusPage = 10_000

// TakeCensus reads the members, by name, and the coordinator. It needs no clock.
func TakeCensus(ctx context.Context, coordinator pb.KVClient, members map[string]pb.KVClient) (Census, error) {
	c := Census{}
	key, end := format.LeaseRange()
	for name, kv := range members {
		if err := c.add(ctx, kv, key, end, format.LeaseOf); err != nil {
			return nil, wire.WithMember(name, err)
		}
	}
	// The sentinels come last, because they name the latest grants.
	return c, wire.WithMember("", c.add(ctx, coordinator, []byte(sentinelPrefix), []byte(sentinelEnd), sentinelOf))
}

// add adds the records in a range. A grant is dead if any record says so. Of two
// grants, a live grant is preferred, and otherwise the grant that was read later.
func (c Census) add(ctx context.Context, kv pb.KVClient, key, end []byte, idOf func([]byte) int64) error {
	read := func(r *pb.RangeRequest) (*pb.RangeResponse, error) {
		return syncutil.Retry(ctx, retryTransient, func(ctx context.Context) (*pb.RangeResponse, error) {
			return kv.Range(ctx, r)
		})
	}
	for page, err := range request.Pages(&pb.RangeRequest{Key: key, RangeEnd: end, Limit: censusPage}, read) {
		if err != nil {
			return err
		}
		for _, kv := range page.Kvs {
			rec, err := format.ParseLease(kv.Value)
			if err != nil {
				return err
			}
			id := idOf(kv.Key)
			switch known, ok := c[id]; {
			case known.Grant == rec.Grant:
				rec.Dead = rec.Dead || known.Dead
			case ok && rec.Dead:
				continue
			}
			c[id] = rec
		}
	}
	return nil
}

// Ended reports whether a grant is known to have ended. A grant that the census lacks
// may be alive, because a single record can be all that proves it.
func (c Census) Ended(id, grant int64) bool {
	known, ok := c[id]
	if known.Grant == grant {
		return known.Dead
	}
	return ok && !known.Dead
}

// RecordOf returns the record of a lease for an etcd that has none. A lease that only
// its keys name has ended. It needs a dead record, because a reaper looks for keys only
// where it finds one.
func (c Census) RecordOf(id int64) format.LeaseRecord {
	if known, ok := c[id]; ok {
		return known
	}
	return format.LeaseRecord{Grant: newPlainGrant(), Dead: true}
}
