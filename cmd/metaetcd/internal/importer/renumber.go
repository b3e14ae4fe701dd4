package importer

import (
	"context"
	"fmt"
	"hash/fnv"
	"sync"

	"github.com/metaetcd/metaetcd/cmd/metaetcd/internal/snapshot"
)

// leaseIDs gives the leases of all sources distinct IDs. A lease keeps its own
// unless that has been given out. The zero value is ready to use. It is safe for
// concurrent use.
//
// A resumed import may choose other IDs. It then copies the keys again, because
// they differ.
type leaseIDs struct {
	mu       sync.Mutex
	imported map[sourceLease]int64
	origins  map[int64]sourceLease // the inverse
}

// sourceLease is a lease by its source's index and its ID there.
type sourceLease struct {
	source int
	id     int64
}

// of returns the ID that a source's lease has in the meta cluster. 0 stays 0.
func (l *leaseIDs) of(source int, id int64) int64 {
	if id == 0 {
		return 0
	}
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.imported == nil {
		l.imported, l.origins = map[sourceLease]int64{}, map[int64]sourceLease{}
	}
	lease := sourceLease{source, id}
	if given, ok := l.imported[lease]; ok {
		return given
	}
	for hash := fnv.New64a(); id == 0 || l.origins[id].id != 0; id = int64(hash.Sum64() >> 1) {
		fmt.Fprint(hash, lease)
	}
	l.imported[lease], l.origins[id] = id, lease
	return id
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
