package lease

import (
	"maps"
	"slices"
	"sync"

	"go.etcd.io/etcd/api/v3/mvccpb"

	"github.com/metaetcd/metaetcd/internal/format"
	"github.com/metaetcd/metaetcd/internal/syncutil"
)

// Book is what this process knows of the members' lease records. The members' streams keep it up to date; it may be
// behind, and what relies on it is guarded by the records themselves. Safe for concurrent use.
type Book struct {
	mu    sync.RWMutex
	pages []page

	appeared map[grant]struct{} // grants of which a stream has shown a living record, until takeAppeared
	news     chan struct{}      // has a token when there are such
}

// page is a member's records. What the book was told of a revision it does not take back for an older one. One revision may change several
// records: those of leases that were granted at once.
type page struct {
	rev     int64 // of the last change that was followed
	entries map[int64]entry
}

type entry struct {
	rec format.LeaseRecord
	rev int64 // member revision at which it was so
}

// NewBook returns an empty book.
func NewBook(members int) *Book {
	b := &Book{pages: make([]page, members), appeared: map[grant]struct{}{}, news: make(chan struct{}, 1)}
	for i := range b.pages {
		b.pages[i].entries = map[int64]entry{}
	}
	return b
}

// Load replaces all records of a member by those that it had at a member revision.
func (b *Book) Load(member int, rev int64, kvs []*mvccpb.KeyValue) error {
	p := page{rev: rev, entries: make(map[int64]entry, len(kvs))}
	for _, kv := range kvs {
		rec, err := format.ParseLease(kv.Value)
		if err != nil {
			return err
		}
		p.entries[format.LeaseOf(kv.Key)] = entry{rec, rev}
	}
	b.mu.Lock()
	defer b.mu.Unlock()
	b.pages[member] = p
	return nil
}

// Follow takes a change of a record from the member's stream; one that was deleted has no value.
func (b *Book) Follow(member int, rev int64, kv *mvccpb.KeyValue) {
	rec, err := format.ParseLease(kv.Value)
	b.mu.Lock()
	defer b.mu.Unlock()
	p := &b.pages[member]
	if rev < p.rev {
		return
	}
	p.rev = rev
	id := format.LeaseOf(kv.Key)
	if err == nil && !rec.Dead && p.entries[id].rec != rec {
		b.appeared[grant{id, rec.Grant}] = struct{}{}
		syncutil.Wake(b.news)
	}
	b.setLocked(p, id, rev, rec, err == nil)
}

// takeAppeared returns the grants of which a stream has shown a new living record since the last time.
func (b *Book) takeAppeared() []grant {
	b.mu.Lock()
	defer b.mu.Unlock()
	gs := slices.Collect(maps.Keys(b.appeared))
	clear(b.appeared)
	return gs
}

// Learn takes what a linearizable read, or a write, at a member revision told of a record.
func (b *Book) Learn(member int, rev, id int64, rec format.LeaseRecord, present bool) {
	b.mu.Lock()
	defer b.mu.Unlock()
	if p := &b.pages[member]; rev >= p.rev {
		b.setLocked(p, id, rev, rec, present)
	}
}

func (b *Book) setLocked(p *page, id, rev int64, rec format.LeaseRecord, present bool) {
	if p.entries[id].rev > rev {
		return
	}
	if present {
		p.entries[id] = entry{rec, rev}
	} else {
		delete(p.entries, id)
	}
}

// Get returns a member's record of a lease.
func (b *Book) Get(member int, id int64) (format.LeaseRecord, bool) {
	b.mu.RLock()
	defer b.mu.RUnlock()
	e, ok := b.pages[member].entries[id]
	return e.rec, ok
}

// Living returns the record of a lease if some member has a living one.
func (b *Book) Living(id int64) (format.LeaseRecord, bool) {
	b.mu.RLock()
	defer b.mu.RUnlock()
	for i := range b.pages {
		if e, ok := b.pages[i].entries[id]; ok && !e.rec.Dead {
			return e.rec, true
		}
	}
	return format.LeaseRecord{}, false
}

// mayHave returns the members that have a record of a lease, as far as is known here, or of which nothing is known yet.
func (b *Book) mayHave(id int64) (members []int) {
	b.mu.RLock()
	defer b.mu.RUnlock()
	for i, p := range b.pages {
		if _, ok := p.entries[id]; ok || p.rev == 0 {
			members = append(members, i)
		}
	}
	return members
}

// grant is one grant of a lease.
type grant struct{ id, grant int64 }

// all returns every grant that some member has a record of.
func (b *Book) all() []grant {
	b.mu.RLock()
	defer b.mu.RUnlock()
	all := map[grant]struct{}{}
	for i := range b.pages {
		for id, e := range b.pages[i].entries {
			all[grant{id, e.rec.Grant}] = struct{}{}
		}
	}
	return slices.Collect(maps.Keys(all))
}

// state says whether some member has a record of a grant, and whether one of them is dead.
func (b *Book) state(g grant) (present, dead bool) {
	b.mu.RLock()
	defer b.mu.RUnlock()
	for i := range b.pages {
		if e, ok := b.pages[i].entries[g.id]; ok && e.rec.Grant == g.grant {
			present, dead = true, dead || e.rec.Dead
		}
	}
	return present, dead
}

// Empty reports whether no member has a record of a lease, as far as is known here. It is cheap.
func (b *Book) Empty() bool {
	b.mu.RLock()
	defer b.mu.RUnlock()
	return !slices.ContainsFunc(b.pages, func(p page) bool { return len(p.entries) > 0 })
}

// Count returns how many leases some member has a record of: one that was away when they were granted may have none.
func (b *Book) Count() (n int) {
	b.mu.RLock()
	defer b.mu.RUnlock()
	for i, p := range b.pages {
		for id := range p.entries {
			if !slices.ContainsFunc(b.pages[:i], func(before page) bool { _, counted := before.entries[id]; return counted }) {
				n++
			}
		}
	}
	return n
}
