package commit_test

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"slices"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"

	"github.com/metaetcd/metaetcd/internal/kv/commit"
	"github.com/metaetcd/metaetcd/internal/log/mergedlog"
	"github.com/metaetcd/metaetcd/internal/testutil/kvtest"
	"github.com/metaetcd/metaetcd/internal/testutil/seed"
	"github.com/metaetcd/metaetcd/internal/testutil/tier"
)

// storm is a run in which several processes write the same keys under injected
// faults.
type storm struct {
	*cluster
	processes []*process
	calm      chan struct{} // closed when faults stop

	mu      sync.Mutex
	highest int64 // highest acknowledged stamp in the current epoch
	epoch   int64
	writes  []write
}

// write is a call that has returned.
type write struct {
	value string // unique; empty for a delete
	key   string
	stamp int64
	epoch int64
	err   error
}

func TestStorm(t *testing.T) {
	runs := tier.Size(10, 200)
	for run := range runs {
		t.Run(fmt.Sprint(run), func(t *testing.T) {
			bubble(t, 1+run%3, func(t *testing.T, c *cluster) { newStorm(c).run() })
		})
	}
}

func newStorm(c *cluster) *storm {
	// The seed chooses the fault rates. Timing still depends on the scheduler.
	rnd := seed.Rand(c.t)
	s := &storm{cluster: c, calm: make(chan struct{}), epoch: 1}
	short := func() time.Duration { return time.Duration(seed.Rand(c.t).ExpFloat64() * float64(2*time.Millisecond)) }
	c.clock.delay = short
	weather := faultRates{
		random: rnd,
		lose:   []float64{0, 0, 0.02, 0.2}[rnd.IntN(4)],
		late:   []float64{0, 0.5}[rnd.IntN(2)],
		busy:   []float64{0, 0.05}[rnd.IntN(2)],
		slow:   []float64{0, 0, 0.01, 0.1}[rnd.IntN(4)],
		delay:  short,
		calm:   s.calm,
	}
	for _, m := range c.members {
		m.server.Grant(7)
		m.setFault(weather.fault)
		m.setLookupFault(weather.slowLookups)
	}
	for i := range 1 + rnd.IntN(2) {
		s.processes = append(s.processes, c.start(short, func(cfg *commit.Config) {
			cfg.Timeout = 2 * time.Second
			cfg.MaxTxnOps = []int{11, 16, 32, 128}[rnd.IntN(4)]
		}))
		if trust := rnd.IntN(3); trust > 0 {
			s.processes[i].SetSingleWriterLimits(trust, 1)
		}
	}
	return s
}

// faultRates holds the probability of each fault.
type faultRates struct {
	random *rand.Rand

	lose  float64 // a request or a reply is lost
	late  float64 // a lost request arrives after its sender has timed out
	busy  float64 // the server rejects a request without evaluating it
	slow  float64 // the server takes seconds
	delay func() time.Duration
	calm  chan struct{}
}

func (w faultRates) fault(ctx context.Context, _ *pb.TxnRequest, do func() (*pb.TxnResponse, error)) (*pb.TxnResponse, error) {
	time.Sleep(w.delay())
	select {
	case <-w.calm:
		return do()
	default:
	}
	if w.random.Float64() < w.busy {
		return nil, []error{rpctypes.ErrGRPCRequestTooManyRequests, rpctypes.ErrGRPCNoSpace}[w.random.IntN(2)]
	}
	if w.random.Float64() < w.slow {
		select {
		case <-time.After(time.Duration(w.random.ExpFloat64() * float64(time.Second))):
		case <-ctx.Done():
			if w.random.Float64() < w.late {
				time.AfterFunc(time.Duration(w.random.ExpFloat64()*float64(5*time.Second)), func() { _, _ = do() })
			}
			return nil, ctx.Err()
		}
	}
	if w.random.Float64() < w.lose {
		if w.random.Float64() < w.late {
			time.AfterFunc(w.delay()*20, func() { _, _ = do() })
		}
		return nil, errFault
	}
	resp, err := do()
	time.Sleep(w.delay())
	if w.random.Float64() < w.lose {
		return nil, errFault
	}
	return resp, err
}

// slowLookups delays lookups, some for so long that their operations are
// parked, and fails others.
func (w faultRates) slowLookups(ctx context.Context, _ *pb.TxnRequest, do func() (*pb.TxnResponse, error)) (*pb.TxnResponse, error) {
	delay := w.random.ExpFloat64() * float64(5*time.Millisecond)
	if w.random.IntN(30) == 0 {
		delay *= 300
	}
	select {
	case <-time.After(time.Duration(delay)):
	case <-ctx.Done():
		return nil, ctx.Err()
	}
	if w.random.IntN(20) == 0 {
		return nil, errFault
	}
	return do()
}

func (s *storm) run() {
	var callers sync.WaitGroup
	for i, p := range s.processes {
		for j := range 20 {
			callers.Go(func() { s.call(p, fmt.Sprintf("%d.%d", i, j)) })
		}
	}
	rebuilds := seed.N(s.t, 3)
	for range rebuilds {
		time.Sleep(time.Duration(seed.N(s.t, 2000)) * time.Millisecond)
		s.newEpoch()
	}
	callers.Wait()
	close(s.calm)
	time.Sleep(time.Minute) // late requests arrive, queues recover
	s.requireResolved(s.processes...)
	s.check()
	for _, p := range s.processes {
		require.NoError(s.t, p.log.Err())
		p.Close()
	}
	s.requireResolved(s.processes...)
	s.everythingCloses()
}

// newEpoch replaces the clock.
func (s *storm) newEpoch() {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.rebuild()
	s.epoch, s.highest = s.clock.epoch, 0
}

// call runs one caller that writes for a while.
func (s *storm) call(p *process, name string) {
	for i := range 15 {
		ctx, cancel := context.Background(), context.CancelFunc(func() {})
		if seed.N(s.t, 4) == 0 {
			ctx, cancel = context.WithTimeout(ctx, time.Duration(seed.Rand(s.t).ExpFloat64()*float64(50*time.Millisecond)))
		}
		s.writeOnce(ctx, p, fmt.Sprintf("%s.%d", name, i))
		cancel()
		if seed.N(s.t, 5) == 0 {
			time.Sleep(time.Duration(seed.N(s.t, 30)) * time.Millisecond)
		}
	}
}

// writeOnce makes one write and records its result.
func (s *storm) writeOnce(ctx context.Context, p *process, value string) {
	key := fmt.Sprintf("key-%d", seed.N(s.t, 12))
	w := write{value: value, key: key}
	req := kvtest.PutTxn(key, value)
	switch seed.N(s.t, 12) {
	case 0:
		req, w.value = kvtest.DeleteTxn(key, ""), ""
	case 1:
		req, w.value = kvtest.DeleteTxn(key, key+"\x00\x00"), ""
	case 2:
		req = kvtest.LeasedPutTxn(key, value, 7)
	case 3:
		req = kvtest.LeasedPutTxn(key, value, 99)
	case 4, 5:
		if other := fmt.Sprintf("key-%d", seed.N(s.t, 12)); s.ring.MemberOf([]byte(other)) == s.ring.MemberOf([]byte(key)) {
			req = withCompare(other, req)
		}
	}
	s.mu.Lock()
	floor, epoch := s.highest, s.epoch
	s.mu.Unlock()
	var r commit.Result
	for {
		member, op := p.op(req)
		if len(req.Success[0].GetRequestDeleteRange().GetRangeEnd()) > 0 {
			member = s.ring.MemberOf([]byte(key))
		}
		if seed.N(s.t, 3) == 0 && op.Build != nil {
			_, op = s.opWithLookup(req)
		}
		r, w.err = p.Do(ctx, member, op)
		if w.err != nil || r.Outcome.Committed {
			break
		}
	}
	if errors.Is(w.err, commit.ErrUnknown) {
		s.t.Errorf("an outcome stayed unknown: %v", w.err)
	}
	w.stamp, w.epoch = r.Stamp, r.Epoch
	s.mu.Lock()
	defer s.mu.Unlock()
	s.writes = append(s.writes, w)
	if w.err != nil || w.epoch != s.epoch {
		return
	}
	if epoch == s.epoch && w.stamp <= floor {
		s.t.Errorf("stamp %d after %d was acknowledged", w.stamp, floor)
	}
	s.highest = max(s.highest, w.stamp)
}

// check compares the callers' results with the members' logs.
func (s *storm) check() {
	puts, deletes := map[string][]logEntry{}, map[string][]logEntry{}
	for _, m := range s.members {
		last := map[string]int64{}
		for _, q := range m.puts {
			puts[q.value] = append(puts[q.value], q)
			if q.stamp <= last[q.key] {
				s.t.Errorf("%q was written at %d after %d", q.key, q.stamp, last[q.key])
			}
			last[q.key] = q.stamp
		}
		for _, q := range m.deletes {
			deletes[q.key] = append(deletes[q.key], q)
		}
	}
	s.checkMarks()
	for _, w := range s.writes {
		switch ls := puts[w.value]; {
		case w.value == "" && w.err == nil && len(s.marksOf(w.epoch, w.stamp)) == 0:
			s.t.Errorf("an acknowledged delete of %q at %d left nothing", w.key, w.stamp)
		case w.value == "":
		case len(ls) > 1:
			s.t.Errorf("%q committed %d times", w.value, len(ls))
		case w.err == nil && (len(ls) == 0 || ls[0].stamp != w.stamp || ls[0].epoch != w.epoch):
			s.t.Errorf("acknowledged %+v, committed %+v", w, ls)
		case w.err != nil && !slices.ContainsFunc(contextErrors, func(err error) bool { return errors.Is(w.err, err) }) && len(ls) > 0:
			s.t.Errorf("%q failed with %v, but committed", w.value, w.err)
		}
	}
}

// checkMarks checks that a stamp was marked only in its epoch, and that a
// committed stamp has exactly one mark, on the member it was sent to. An
// abandoned or rejected stamp may be marked twice.
func (s *storm) checkMarks() {
	type place struct {
		member int
		rev    int64
	}
	places, applied := map[taken]map[place]bool{}, map[taken]bool{}
	for i, m := range s.members {
		for _, q := range m.marks {
			k := taken{q.epoch, q.stamp}
			if !s.clock.taken[k] {
				s.t.Errorf("stamp %d was marked in epoch %d, in which it was not allocated", q.stamp, q.epoch)
			}
			if places[k] == nil {
				places[k] = map[place]bool{}
			}
			places[k][place{i, q.rev}] = true
			applied[k] = applied[k] || q.kind.Committed()
		}
	}
	for k, at := range places {
		if applied[k] && len(at) > 1 {
			s.t.Errorf("stamp %d of epoch %d has left marks at %v", k.stamp, k.epoch, at)
		}
	}
}

// contextErrors leave the outcome of a write unknown.
var contextErrors = []error{context.Canceled, context.DeadlineExceeded}

// everythingCloses checks that, once the fences are raised, the logs show every
// write and wait for no stamp.
func (s *storm) everythingCloses() {
	s.clock.mu.Lock()
	target, epoch := s.clock.next-1, s.clock.epoch
	s.clock.mu.Unlock()
	for _, p := range s.processes {
		for i, m := range s.members {
			require.NoError(s.t, m.raise(p, i)(context.Background(), epoch, target))
		}
	}
	time.Sleep(time.Second)
	for _, p := range s.processes {
		require.Equal(s.t, target, p.log.Closed())
		seen := map[string]bool{}
		for from := p.log.Floor(); ; {
			evs, next, err := p.log.Since(from, 100)
			require.NoError(s.t, err)
			if len(evs) == 0 {
				break
			}
			for _, ev := range evs {
				seen[eventName(ev)] = true
			}
			from = next
		}
		for _, m := range s.members {
			for _, q := range m.puts {
				require.True(s.t, seen[fmt.Sprint(q.stamp, q.key)], "the log lacks the put of %q at %d", q.key, q.stamp)
			}
		}
	}
}

func eventName(ev *mergedlog.Event) string { return fmt.Sprint(ev.Rev, string(ev.Kv.Key)) }
