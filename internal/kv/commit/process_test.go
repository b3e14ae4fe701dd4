package commit_test

import (
	"context"
	"sync"
	"time"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/metaetcd/metaetcd/internal/kv/commit"
	"github.com/metaetcd/metaetcd/internal/kv/translate"
	"github.com/metaetcd/metaetcd/internal/log/mergedlog"
)

// process is one process of the meta cluster.
type process struct {
	*commit.Pipeline
	c        *cluster
	log      *tracker
	streams  sync.WaitGroup
	rejected int
	batches  []int
	own      map[string]translate.State // the process's last known put of each key
	mu       sync.Mutex
}

// ownState returns the state of a key if, as far as the process knows, it wrote
// the key last.
func (p *process) ownState(key []byte) (translate.State, bool) {
	if p == nil {
		return translate.State{}, false
	}
	p.mu.Lock()
	defer p.mu.Unlock()
	s, ok := p.own[string(key)]
	return s, ok
}

// recordOutcome records the outcome of the process's own puts.
func (p *process) recordOutcome(v *view, keys [][]byte, o translate.Outcome) {
	if p == nil {
		return
	}
	for _, key := range keys {
		s := v.read(key)
		p.mu.Lock()
		if delete(p.own, string(key)); o.Committed && o.Results != nil && s.MemberMod == o.MemberRev {
			s.Own = true
			p.own[string(key)] = s
		}
		p.mu.Unlock()
	}
}

// tracker is a merged log that remembers which stamps were sent where.
type tracker struct {
	*mergedlog.Log
	inDoubt *mergedlog.InDoubtWrites
	mu      sync.Mutex
	sent    map[taken]map[int]bool // by member; false once untracked
	open    int                    // stamps still tracked
}

func (q *tracker) Untrack(member int, epoch int64, stamps ...int64) {
	q.mu.Lock()
	for _, s := range stamps {
		if q.sent[taken{epoch, s}][member] {
			q.open--
			q.sent[taken{epoch, s}][member] = false
		}
	}
	q.mu.Unlock()
	q.inDoubt.Untrack(member, epoch, stamps...)
}

func (q *tracker) Track(member int, epoch int64, sent ...mergedlog.Sent) {
	q.mu.Lock()
	for _, s := range sent {
		k := taken{epoch, s.Stamp}
		if q.sent[k] == nil {
			q.sent[k] = map[int]bool{}
		}
		if !q.sent[k][member] {
			q.sent[k][member] = true
			q.open++
		}
	}
	q.mu.Unlock()
	q.inDoubt.Track(member, epoch, sent...)
}

func (q *tracker) Outcome(ctx context.Context, member int, epoch, stamp int64) (mergedlog.Outcome, error) {
	return q.inDoubt.Outcome(ctx, member, epoch, stamp)
}

func (q *tracker) Seen(ctx context.Context, member int, epoch, stamp, rev int64) (mergedlog.Outcome, error) {
	return q.inDoubt.Seen(ctx, member, epoch, stamp, rev)
}

// start starts a process. If lag is not nil, it delays the process's streams.
func (c *cluster) start(lag func() time.Duration, with ...func(*commit.Config)) *process {
	doubts := mergedlog.NewInDoubtWrites(len(c.members), c.ring.Slot)
	log := mergedlog.New(mergedlog.Config{Members: len(c.members), SlotOf: c.ring.Slot, InDoubt: doubts})
	p := &process{c: c, log: &tracker{Log: log, inDoubt: doubts, sent: map[taken]map[int]bool{}}, own: map[string]translate.State{}}
	cfg := commit.Config{
		Clock: c.clock, InDoubt: p.log, Grace: func() time.Duration { return 20 * time.Millisecond },
		OnBatch: func(_, ops int) {
			p.mu.Lock()
			defer p.mu.Unlock()
			p.batches = append(p.batches, ops)
		},
		OnRejection: func(int, bool) {
			p.mu.Lock()
			defer p.mu.Unlock()
			p.rejected++
		},
	}
	for i, m := range c.members {
		stream := make(chan mergedlog.MemberRevision, 1<<16)
		p.log.Open(i, mergedlog.MemberState{Rev: m.rev, Epoch: 1, Fence: 1, Clock: 1})
		m.mu.Lock()
		m.streams = append(m.streams, stream)
		m.mu.Unlock()
		p.streams.Go(func() {
			for r := range stream {
				if lag != nil {
					time.Sleep(lag())
				}
				if err := p.log.Append(i, []mergedlog.MemberRevision{r}); err != nil {
					c.t.Errorf("the log of member %s: %v", m.name, err)
				}
			}
		})
		cfg.Members = append(cfg.Members, commit.Member{
			Name: m.name, RaiseFence: m.raise(p, i), States: m.states,
			Revision: func(context.Context) (int64, error) { return m.server.Revision(), nil },
			Txn:      func(ctx context.Context, req *pb.TxnRequest) (*pb.TxnResponse, error) { return m.txn(ctx, p, req) },
		})
	}
	require.NoError(c.t, p.log.Start(1))
	for _, w := range with {
		w(&cfg)
	}
	p.Pipeline = commit.New(cfg)
	c.t.Cleanup(p.stop)
	return p
}

// stop closes the process and ends all streams.
func (p *process) stop() {
	p.Close()
	for _, m := range p.c.members {
		m.mu.Lock()
		for _, s := range m.streams {
			close(s)
		}
		m.streams = nil
		m.mu.Unlock()
	}
	p.streams.Wait()
}

// requireResolved checks that no stamp can block a reader: each has a mark,
// belongs to an old epoch, or was sent to a member that now rejects it.
func (c *cluster) requireResolved(ps ...*process) {
	c.t.Helper()
	for _, p := range ps {
		p.log.mu.Lock()
		require.Zero(c.t, p.log.open, "stamps that the log still tracks")
		p.log.mu.Unlock()
	}
	c.clock.mu.Lock()
	defer c.clock.mu.Unlock()
	for k := range c.clock.taken {
		if k.epoch < c.clock.epoch {
			continue
		}
		for _, p := range ps {
			require.False(c.t, p.holds(k.stamp), "stamp %d is held", k.stamp)
		}
		if len(c.marksOf(k.epoch, k.stamp)) > 0 || c.fenced(k, ps) {
			continue
		}
		c.t.Errorf("stamp %d has no mark", k.stamp)
	}
}

func (c *cluster) fenced(k taken, ps []*process) bool {
	for _, p := range ps {
		p.log.mu.Lock()
		for i := range p.log.sent[k] {
			if _, f := c.members[i].fence(); f >= k.stamp {
				p.log.mu.Unlock()
				return true
			}
		}
		p.log.mu.Unlock()
	}
	return false
}
