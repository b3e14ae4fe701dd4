package history

import (
	"context"
	"errors"
	"math"
	"slices"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"golang.org/x/sync/errgroup"

	"github.com/metaetcd/metaetcd/internal/keyspace"
	"github.com/metaetcd/metaetcd/internal/log/mergedlog"
	"github.com/metaetcd/metaetcd/internal/watch"
)

// Config says whose history it is. All fields but MembersOf and ReadCompacted are required.
type Config struct {
	Log       *mergedlog.Log              // asked for nothing before its Start
	Members   []Member                    // by index
	SlotOf    func(key []byte) int        // slot of a user key
	Compacted func() int64                // the compacted revision as far as this process knows; 0: none
	MembersOf func(key, end []byte) []int // members that may hold keys of a range. Default: all

	// ReadCompacted reads the compacted revision linearizably. Without it, a
	// member that is compacted where `clock` is too high counts as overtaken.
	ReadCompacted func(ctx context.Context) (int64, error)
}

const (
	pageBytes  = 8 << 20  // what a replay keeps of one member before it shows some of it
	indexBound = 64 << 10 // entries of a member's index, each 32 bytes
	// manifestBound is up to how many revisions a tail is looked for by their manifests. There are more around a long outage of a member.
	manifestBound = 1024
)

// History reads the members' pasts. All methods may be used concurrently. They wait for members that do not answer,
// until their context ends.
type History struct {
	cfg        Config
	log        live
	pasts      []*past
	pageBytes  int64
	indexBound int

	manifestBound int64
}

// live is what a history asks of its log.
type live interface {
	Began(member int) int64
	MissingOn(member int) int64
	Lo(member int, r int64) (lo, hi int64, ok bool)
	ClosedFor(members []int, key, end []byte) int64
	WaitClosedFor(ctx context.Context, members []int, key, end []byte, rev int64) error
}

// anyKey is key and end of the range that all of a member's keys are in.
var anyKey = []byte{0}

// New returns the history behind a log. It reads nothing before it is asked.
func New(cfg Config) *History { return newHistory(cfg, pageBytes, indexBound) }

func newHistory(cfg Config, pageBytes int64, indexBound int) *History {
	h := &History{cfg: cfg, log: cfg.Log, pageBytes: pageBytes, indexBound: indexBound, manifestBound: manifestBound}
	all := make([]int, len(cfg.Members))
	for i, m := range cfg.Members {
		h.pasts = append(h.pasts, &past{Member: correct(m), h: h, id: i, turn: make(chan struct{}, 1)})
		all[i] = i
	}
	if cfg.MembersOf == nil {
		h.cfg.MembersOf = func(_, _ []byte) []int { return all }
	}
	return h
}

// Lo returns the last revision of a member before any stamp above r. It fails with etcd's ErrCompacted if
// that is compacted, and with mergedlog.ErrNotClosed.
func (h *History) Lo(ctx context.Context, member int, r int64) (int64, error) {
	lo, err := h.pasts[member].lo(ctx, r)
	return lo, status(err)
}

// Snapshot returns base and tail at a revision r for each of the members, which is closed for the range, as the log's own Snapshot does. It
// fails with etcd's ErrCompacted if r is compacted.
func (h *History) Snapshot(ctx context.Context, r int64, members []int, key, end []byte) ([]mergedlog.MemberSnapshot, error) {
	snaps := make([]mergedlog.MemberSnapshot, len(members))
	g, ctx := errgroup.WithContext(ctx)
	for i, id := range members {
		g.Go(func() (err error) {
			snaps[i], err = h.pasts[id].snapshot(ctx, r, key, end)
			return err
		})
	}
	if err := g.Wait(); err != nil {
		return nil, status(err)
	}
	return snaps, nil
}

func (p *past) snapshot(ctx context.Context, r int64, key, end []byte) (mergedlog.MemberSnapshot, error) {
	if len(end) == 0 {
		if rev, ok, err := p.atKey(ctx, r, key); ok || err != nil {
			return mergedlog.MemberSnapshot{Lo: rev}, err
		}
	}
	// Where the tail ends can be remembered unless there is more to come, on keys that are locked.
	settled := p.h.log.ClosedFor([]int{p.id}, anyKey, anyKey) >= r
	lo, hi, err := p.bracket(ctx, r)
	if err != nil {
		return mergedlog.MemberSnapshot{}, err
	}
	read := p.tail
	if hi-lo > p.h.manifestBound {
		read = p.watched
	}
	snap, last, err := read(ctx, lo, hi, r, keyspace.RangeOf(key, end))
	if err == nil && settled && last < hi {
		err = p.ends(ctx, last, r)
	}
	if isCompacted(err) { // above lo(r)
		err = p.h.overtaken(r)
	}
	if err != nil {
		return mergedlog.MemberSnapshot{}, err
	}
	snaps := []mergedlog.MemberSnapshot{snap}
	err = p.h.Complete(ctx, snaps, keyspace.RangeOf(key, end))
	return snaps[0], err
}

// watched is tail by a watch, for when there is much to look through.
func (p *past) watched(ctx context.Context, lo, hi, r int64, keys keyspace.Range) (snap mergedlog.MemberSnapshot, last int64, err error) {
	t := newReader(p, lo, hi, keyspace.SetOf(keys))
	t.to, t.last = r, lo
	for t.pos < t.target {
		err := t.read(ctx, math.MaxInt64)
		if err == nil {
			break
		}
		ok, err := t.rebase(ctx, err, r)
		if err != nil {
			return snap, 0, err
		}
		if ok {
			lo, t.last, t.events = t.pos, t.pos, nil
		}
	}
	return mergedlog.MemberSnapshot{Lo: lo, Tail: t.events}, t.last, nil
}

// tail returns the events of a range in (lo, hi] with stamps <= r, unread, and the last revision that has a stamp <= r; lo, if none has. It reads
// only manifests. A watch would make the member read all that has happened since, while nobody can write.
func (p *past) tail(ctx context.Context, lo, hi, r int64, keys keyspace.Range) (snap mergedlog.MemberSnapshot, last int64, err error) {
	snap.Lo, last = lo, lo
	for from := lo + 1; from <= hi; from += manifestsAtOnce {
		revs, err := p.Manifests(ctx, from, min(from+manifestsAtOnce-1, hi))
		if err != nil {
			return snap, 0, err
		}
		for _, rev := range revs {
			rev.Scoped = true
			evs, _, err := mergedlog.NewParser(p.id).Parse(&rev)
			if err != nil {
				return snap, 0, err
			}
			for i := range evs {
				if e := &evs[i]; e.Rev <= r {
					last = e.MemberRev
					if keys.Overlaps(e.Keys()) {
						snap.Tail = append(snap.Tail, e)
					}
				}
			}
		}
	}
	return snap, last, nil
}

// check refuses a revision that cannot be read. The one before the compacted revision can: a watch may begin behind
// it.
func (p *past) check(r int64) error {
	switch {
	case !p.h.closed(r, p.id):
		return mergedlog.ErrNotClosed
	case r < p.h.cfg.Compacted()-1:
		return p.h.overtaken(r)
	}
	return nil
}

// closed reports whether a revision is closed on members, whatever the others do.
func (h *History) closed(r int64, members ...int) bool {
	return !slices.ContainsFunc(members, func(m int) bool { return h.log.MissingOn(m) <= r })
}

// overtaken is the error of a reader of what comes after stamp r, when some of it is gone: the user compacted at r+2
// at least, whether this process has learned of it or not.
func (h *History) overtaken(r int64) error {
	return &watch.CompactedError{Rev: max(h.cfg.Compacted(), r+2)}
}

// status makes an error what etcd has for it.
func status(err error) error {
	if errors.As(err, new(*watch.CompactedError)) {
		return rpctypes.ErrGRPCCompacted
	}
	return err
}
