package importer

import (
	"context"
	"errors"
	"fmt"
	"hash/fnv"
	"sync"

	"github.com/metaetcd/metaetcd/cmd/metaetcd/internal/snapshot"
)

// leaseIDs gives the leases of all sources distinct IDs. A lease keeps its own unless
// another source uses it too. Both leases then get new IDs, because either holder would
// otherwise renew or revoke the other's lease. It is safe for concurrent use.
//
// A resumed import may choose other IDs. It then copies the keys again, because
// they differ.
type leaseIDs struct {
	several bool // there are several sources; otherwise no ID changes

	mu       sync.Mutex
	imported map[sourceLease]int64
	origins  map[int64]sourceLease // the inverse
	shared   map[int64]bool        // the IDs that no lease may have
	outdated bool                  // a lease has lost its ID since beginCopy
}

// errRenumbered means that the members may have keys with a lease's former ID.
var errRenumbered = errors.New("two sources have begun to use the same lease ID")

func newLeaseIDs(severalSources bool) *leaseIDs {
	return &leaseIDs{
		several:  severalSources,
		imported: map[sourceLease]int64{},
		origins:  map[int64]sourceLease{},
		shared:   map[int64]bool{},
	}
}

// sourceLease is a lease by its source's index and its ID there.
type sourceLease struct {
	source int
	id     int64
}

// of returns the ID that a source's lease has in the meta cluster. 0 stays 0.
func (l *leaseIDs) of(source int, id int64) int64 {
	if id == 0 || !l.several {
		return id
	}
	l.mu.Lock()
	defer l.mu.Unlock()
	lease := sourceLease{source, id}
	if given, ok := l.imported[lease]; ok {
		return given
	}
	if other, taken := l.origins[id]; taken {
		l.shared[id] = true
		l.outdated = true
		delete(l.origins, id)
		l.assign(other)
	}
	return l.assign(lease)
}

// assign gives a lease its own ID if that is free, and otherwise a hash.
func (l *leaseIDs) assign(lease sourceLease) int64 {
	id := lease.id
	for hash := fnv.New64a(); id == 0 || l.shared[id] || l.origins[id].id != 0; id = int64(hash.Sum64() >> 1) {
		fmt.Fprint(hash, lease)
	}
	l.imported[lease], l.origins[id] = id, lease
	return id
}

// beginCopy notes that all keys are about to be copied with the current IDs.
func (l *leaseIDs) beginCopy() {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.outdated = false
}

// isOutdated reports whether a lease has lost its ID since beginCopy.
func (l *leaseIDs) isOutdated() bool {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.outdated
}

func (l *leaseIDs) origin(id int64) sourceLease {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.origins[id]
}

// liveLeases is snapshot.Leases for all sources. attached and the result have the
// meta cluster's IDs. renumbered describes the leases whose IDs change.
func (all *sources) liveLeases(
	ctx context.Context, attached map[int64]bool,
) (leases []snapshot.Lease, renumbered []string, err error) {
	for i, s := range all.list {
		own := map[int64]bool{}
		for id := range attached {
			// An earlier run may have left an entry of a lease that this one has not met.
			if from := all.leases.origin(id); from.id == 0 && i == 0 {
				own[id] = true
			} else if from.source == i {
				own[from.id] = true
			}
		}
		some, err := snapshot.Leases(ctx, s.Source, own)
		if err != nil {
			return nil, nil, fmt.Errorf("%v: %w", s, err)
		}
		for _, l := range some {
			if id := all.leases.of(i, l.ID); id != l.ID {
				renumbered = append(renumbered, fmt.Sprintf("lease %x of %v becomes %x", l.ID, s, id))
				l.ID = id
			}
			leases = append(leases, l)
		}
	}
	return leases, renumbered, nil
}
