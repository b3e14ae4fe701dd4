package importer

import (
	"context"
	"fmt"
	"maps"
	"slices"
	"sync"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/metaetcd/metaetcd/cmd/metaetcd/internal/cutover"
	"github.com/metaetcd/metaetcd/cmd/metaetcd/internal/snapshot"
	"github.com/metaetcd/metaetcd/internal/clock"
	"github.com/metaetcd/metaetcd/internal/etcd/request"
	"github.com/metaetcd/metaetcd/internal/etcd/wire"
	"github.com/metaetcd/metaetcd/internal/format"
	"github.com/metaetcd/metaetcd/internal/lease"
	"github.com/metaetcd/metaetcd/internal/syncutil"
)

// leaseTable is what the importer knows of the leases, so that each pass over them reads
// and writes only those that are new or have ended. Its IDs are the meta cluster's.
type leaseTable struct {
	attached map[int64]int            // the number of keys on the members, by lease
	imported map[int64]lease.Imported // the leases whose records the members have
	ttls     map[int]*ttlCache        // by source
}

// reattach notes that a key has moved from one lease to another. 0 is no lease.
func (t *leaseTable) reattach(from, to int64) {
	if to != 0 {
		t.attached[to]++
	}
	if t.attached[from]--; t.attached[from] <= 0 {
		delete(t.attached, from)
	}
}

// forgetTTLs makes the next pass read every lease's TTL.
func (t *leaseTable) forgetTTLs() { t.ttls = map[int]*ttlCache{} }

// importLeaseRecords gives all members the records of the sources' current leases.
func (j *job) importLeaseRecords(ctx context.Context) error {
	live, err := j.liveLeases(ctx)
	if err != nil {
		return err
	}
	before := j.leases.imported
	if before == nil { // An earlier run may have left records.
		from, end := format.LeaseRange()
		all := request.Delete(&pb.DeleteRangeRequest{Key: from, RangeEnd: end})
		if err := j.target.applyToAll(ctx, []*pb.RequestOp{all}); err != nil {
			return err
		}
	}
	now := make(map[int64]lease.Imported, len(live))
	var ops []*pb.RequestOp
	for _, l := range live {
		imported, known := before[l.ID]
		if !known || imported.Record.TTL != l.TTL {
			imported = lease.NewImported(l.ID, l.TTL)
			ops = append(ops, request.Set(format.LeaseKey(l.ID), imported.Record.Encode()))
		}
		imported.Remaining = l.Remaining
		now[l.ID] = imported
	}
	for id := range before {
		if _, lives := now[id]; !lives {
			ops = append(ops, request.Delete(&pb.DeleteRangeRequest{Key: format.LeaseKey(id)}))
		}
	}
	if err := j.target.applyToAll(ctx, ops); err != nil {
		return err
	}
	j.leases.imported = now
	return nil
}

// liveLeases is snapshot.Leases for all sources, with the meta cluster's IDs.
func (j *job) liveLeases(ctx context.Context) (leases []snapshot.Lease, err error) {
	ids := j.sources.leases
	for i, s := range j.sources.list {
		attached := map[int64]bool{}
		for id := range j.leases.attached {
			if from := ids.origin(id); from.source == i {
				attached[from.id] = true
			}
		}
		if j.leases.ttls[i] == nil {
			j.leases.ttls[i] = &ttlCache{Source: s.Source, expiries: &s.expiries}
		}
		some, err := snapshot.Leases(ctx, j.leases.ttls[i], attached)
		if err != nil {
			return nil, fmt.Errorf("%v: %w", s, err)
		}
		ttls := make(map[int64]int64, len(some))
		for _, l := range some {
			ttls[l.ID] = l.TTL
			l.ID = ids.of(i, l.ID)
			leases = append(leases, l)
		}
		if !j.cutting {
			s.expiries.Retain(ttls)
		}
	}
	if ids.isOutdated() {
		return nil, errRenumbered
	}
	return leases, nil
}

// startLeases starts the leases of importLeaseRecords on the coordinator, with their
// remaining TTLs.
func (j *job) startLeases(ctx context.Context) error {
	var leases []lease.Imported
	for _, id := range slices.Sorted(maps.Keys(j.leases.imported)) {
		leases = append(leases, j.leases.imported[id])
		if from := j.sources.leases.origin(id); from.id != id {
			j.printf("lease %x of %v becomes %x, because another source uses its ID", from.id, j.sources.list[from.source], id)
		}
	}
	kv, timers := j.coordinator()
	err := lease.Import(ctx, kv, timers, j.owns, leases)
	if err == nil && len(leases) > 0 {
		j.printf("%d leases imported", len(leases))
	}
	return err
}

// coordinator returns services that reach only the meta cluster's own coordinator.
func (j *job) coordinator() (pb.KVClient, pb.LeaseClient) {
	id := clock.Identity{ClusterID: j.filling.ClusterID, CoordinatorID: j.filling.CoordinatorID}
	return wire.KVOf(j.Target.Coordinator, id), wire.LeaseOf(j.Target.Coordinator, id)
}

// owns fails if another run has taken over. Checking one member is enough,
// because a run claims all of them.
func (j *job) owns(ctx context.Context) error {
	return j.target.writers[0].Apply(ctx, []*pb.RequestOp{
		// without a read, etcd could compare against stale state
		request.Range(&pb.RangeRequest{Key: []byte(format.KeyImport)}),
	})
}

// applyToAll applies idempotent operations on distinct keys to every member.
func (t *target) applyToAll(ctx context.Context, ops []*pb.RequestOp) error {
	return syncutil.FanOut(ctx, len(t.writers), func(ctx context.Context, i int) error {
		return t.writers[i].Apply(ctx, ops)
	})
}

// ttlCache is a source that reads the TTL of a lease only once while that lease is listed.
type ttlCache struct {
	snapshot.Source
	expiries *cutover.Expiries // gets each reading

	mu   sync.Mutex
	read map[clientv3.LeaseID]cachedTTL
}

type cachedTTL struct {
	granted, left int64 // in seconds
	at            time.Time
}

// Leases implements snapshot.Source. It forgets the leases that have ended.
func (c *ttlCache) Leases(ctx context.Context) (*clientv3.LeaseLeasesResponse, error) {
	resp, err := c.Source.Leases(ctx)
	if err != nil {
		return nil, err
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	listed := make(map[clientv3.LeaseID]cachedTTL, len(resp.Leases))
	for _, l := range resp.Leases {
		if ttl, known := c.read[l.ID]; known {
			listed[l.ID] = ttl
		}
	}
	c.read = listed
	return resp, nil
}

// TimeToLive implements snapshot.Source. Call Leases first.
func (c *ttlCache) TimeToLive(
	ctx context.Context, id clientv3.LeaseID, _ ...clientv3.LeaseOption,
) (*clientv3.LeaseTimeToLiveResponse, error) {
	c.mu.Lock()
	ttl, known := c.read[id]
	c.mu.Unlock()
	if known {
		left := max(ttl.left-int64(time.Since(ttl.at)/time.Second), 0)
		return &clientv3.LeaseTimeToLiveResponse{ID: id, TTL: left, GrantedTTL: ttl.granted}, nil
	}
	asked := time.Now()
	resp, err := c.Source.TimeToLive(ctx, id)
	if err != nil {
		return nil, err
	}
	c.expiries.Note(int64(id), asked, resp.TTL, resp.GrantedTTL)
	if resp.TTL > 0 {
		c.mu.Lock()
		defer c.mu.Unlock()
		c.read[id] = cachedTTL{granted: resp.GrantedTTL, left: resp.TTL, at: time.Now()}
	}
	return resp, nil
}
