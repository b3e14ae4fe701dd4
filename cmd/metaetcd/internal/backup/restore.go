package backup

import (
	"context"
	"fmt"
	"io"
	"time"

	"github.com/metaetcd/metaetcd/cmd/metaetcd/internal/auth/authstate"
	"github.com/metaetcd/metaetcd/cmd/metaetcd/internal/backup/store"
	"github.com/metaetcd/metaetcd/cmd/metaetcd/internal/snapshot"
)

// Restore opens a state of the backup, after it has verified every file
// that leads there. Temporary files in tempDir take twice the size of the state,
// plus the writes since its snapshot. It tells out which state it has opened.
func (c *Catalog) Restore(ctx context.Context, p Point, tempDir string, out io.Writer) (*snapshot.Restored, error) {
	for { // after a flaw, another snapshot or another run's segments may lead there
		span, err := c.find(p)
		if err != nil {
			return nil, err
		}
		r := &replay{point: p, changes: snapshot.NewChanges(tempDir), leases: map[int64]restoredLease{}}
		failed, err := r.read(ctx, c.store, span)
		if isFlaw(err) {
			r.changes.Close()
			span.chain.flaws[failed] = err
			continue
		}
		var restored *snapshot.Restored
		if err == nil {
			restored, err = r.open(ctx, span.chain.metaCluster, tempDir)
		}
		if r.changes.Close(); err != nil {
			return nil, err
		}
		for _, ch := range c.chains {
			for _, f := range ch.flawed() {
				fmt.Fprintf(out, "warning: the %s %s %s, but this restore does not need it\n", f.kind, f.name(), ch.flaws[f])
			}
		}
		fmt.Fprintf(out, "backup: revision %d, received by %s\n", r.at.revision, ShowTime(r.at.time))
		return restored, nil
	}
}

// replay applies a snapshot and the segments after it, up to a point.
type replay struct {
	point Point
	base  int64    // the snapshot's revision
	at    position // of the state so far

	changes    *snapshot.Changes
	leases     map[int64]restoredLease
	generation int64 // of the users
	users      []byte
}

type restoredLease struct {
	ttl   int64
	ended bool // or not known to have begun
}

// unknownTTL is the TTL in seconds of a lease that ended before the run could
// ask for its TTL. It gives the lease's holder time to renew it.
const unknownTTL = 60

// read applies the files of a span. With an error, it returns the file that it
// was reading.
func (r *replay) read(ctx context.Context, s store.Store, span *span) (*file, error) {
	base := span.baseFor(r.point)
	r.base, r.at = base.revision, base.position
	if err := r.apply(ctx, s, base.file); err != nil {
		return base.file, err
	}
	for _, f := range span.segments[base.next:] {
		if r.point.compare(r.at) <= 0 && (r.point.Revision != 0 || !r.point.includes(f.position)) {
			break
		}
		if err := r.apply(ctx, s, f); err != nil {
			return f, err
		}
		if !r.point.includes(f.position) {
			break
		}
		r.advance(f.position)
	}
	r.at.revision = max(r.at.revision, r.point.Revision) // not every revision has a write
	return nil, nil
}

func (r *replay) advance(to position) {
	r.at = position{max(r.at.revision, to.revision), later(r.at.time, to.time)}
}

// apply reads one file. Leases and users have no revisions, and were read at its
// end. So if the point is inside the file, no lease has ended yet, and a new one
// counts only if a key is attached to it.
func (r *replay) apply(ctx context.Context, s store.Store, f *file) error {
	whole, received := r.point.includes(f.position), f.time
	return read(ctx, s, f, func(rec record) error {
		switch rec.kind {
		case recordTime:
			received = time.UnixMilli(rec.numbers[0])
		case recordPut, recordDelete:
			at := position{rec.pair.ModRevision, received}
			if f.kind == kindSegment && (at.revision <= r.base || !r.point.includes(at)) {
				return nil
			}
			if r.advance(at); rec.kind == recordDelete {
				return r.changes.Delete(rec.pair.Key)
			}
			return r.changes.Put(rec.pair)
		case recordLease:
			if l, known := r.leases[rec.numbers[0]]; whole || !known || l.ended {
				r.leases[rec.numbers[0]] = restoredLease{ttl: rec.numbers[1], ended: !whole}
			}
		case recordLeaseEnded:
			if whole {
				r.endLease(rec.numbers[0])
			}
		case recordLiveLeases:
			if whole {
				r.endLeasesExcept(rec.numbers)
			}
		case recordUsers:
			if rec.numbers[0] > r.generation && r.point.includes(position{time: received}) {
				r.generation, r.users = rec.numbers[0], rec.users
			}
		}
		return nil
	})
}

// endLease keeps the TTL, because the state may still have the lease's keys.
func (r *replay) endLease(id int64) {
	if l, ok := r.leases[id]; ok {
		r.leases[id] = restoredLease{ttl: l.ttl, ended: true}
	}
}

func (r *replay) endLeasesExcept(ids []int64) {
	live := make(map[int64]bool, len(ids))
	for _, id := range ids {
		live[id] = true
	}
	for id := range r.leases {
		if !live[id] {
			r.endLease(id)
		}
	}
}

// open returns the state. Every lease that a key is attached to is in it.
func (r *replay) open(ctx context.Context, metaCluster uint64, tempDir string) (*snapshot.Restored, error) {
	users := &authstate.State{}
	if r.users != nil {
		var err error
		if users, err = authstate.Decode(r.users); err != nil {
			return nil, err
		}
		users.TokenKey = nil
	}
	restored, err := snapshot.Assemble(r.changes.Pairs(ctx), r.at.revision, tempDir, r.liveLeases)
	if err != nil {
		return nil, err
	}
	restored.MetaCluster, restored.Auth = metaCluster, *users
	restored.Sum = fmt.Sprintf("%x-%d", metaCluster, r.at.revision)
	return restored, nil
}

func (r *replay) liveLeases(attached map[int64]bool) (live []snapshot.Lease) {
	for id := range attached {
		if _, known := r.leases[id]; !known {
			r.leases[id] = restoredLease{ttl: unknownTTL}
		}
	}
	for id, l := range r.leases {
		if !l.ended || attached[id] {
			live = append(live, snapshot.Lease{ID: id, TTL: l.ttl, Remaining: l.ttl})
		}
	}
	return live
}
