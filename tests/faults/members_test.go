package faults

import (
	"context"
	"fmt"
	"slices"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"golang.org/x/sync/errgroup"

	"github.com/metaetcd/metaetcd/internal/testutil/tier"
	"github.com/metaetcd/metaetcd/metaetcdtest"
	"github.com/metaetcd/metaetcd/tests/internal/workload"
)

const (
	// partitionTime is how long a member is cut off.
	partitionTime = 2 * time.Second
	// downtime is how long a member is stopped. It outlasts clientv3's retries.
	downtime = 4 * time.Second
	// unaffectedBound bounds a request that does not need the failed member, on
	// top of the machine's latency for a few sequential requests.
	unaffectedBound = time.Second
	// one or two checks of the members, an allocation, the fenced read, and
	// requests queued ahead
	sequentialRequests = 6
)

// TestMemberUnavailable stops or partitions each member in turn under load.
// Connections survive one partition and are reset after the other. Single-key
// reads and writes on the other members continue.
func TestMemberUnavailable(t *testing.T) {
	tier.Set(t, tier.CI)
	b := newFixture(t, 3)
	usual := b.readDirectly()
	for _, p := range b.processes {
		p.Work(b.load())
		for _, groups := range b.groups {
			p.Probe(groups[0]+"probe", 2*pace)
		}
	}
	var outages []outage
	for round := range rounds(1) {
		for i := range members {
			time.Sleep(500 * time.Millisecond)
			o := b.injectOutage((i+round)%members, faultsOfMembers[i])
			outages = append(outages, o)
			t.Logf("%s: writes resumed after %s", o, b.writesAgain())
		}
	}
	h := b.finish()
	machine := usual()
	for _, o := range outages {
		b.requireUnaffected(h, o, o.slowest(machine))
	}
	resolved := b.resolved()
	t.Logf("%d member transactions were resolved", resolved)
	require.NotZero(t, resolved, "no outcome was unknown: the test missed the case it targets")
}

// memberFault makes a member unavailable and restores it.
type memberFault struct {
	name       string
	lasts      time.Duration
	begin, end func(n *metaetcdtest.Node)
}

var faultsOfMembers = [members]memberFault{
	{"restarts", downtime, (*metaetcdtest.Node).Stop, (*metaetcdtest.Node).Start},
	{"is cut off", partitionTime, (*metaetcdtest.Node).Cut, (*metaetcdtest.Node).Heal},
	{"is cut off and resets", partitionTime, cutWithTrafficInFlight, func(n *metaetcdtest.Node) {
		n.Refuse() // Drop the data in flight.
		n.Heal()
	}},
}

// cutWithTrafficInFlight partitions a member while requests and responses are
// in flight, as they always are on a long link.
func cutWithTrafficInFlight(n *metaetcdtest.Node) {
	n.Delay(pace)
	time.Sleep(10 * pace)
	n.Cut()
	n.Delay(0)
}

// injectOutage applies a fault to a member for the fault's duration.
func (b *fixture) injectOutage(member int, f memberFault) outage {
	b.t.Helper()
	n := b.cluster.Members[member]
	o := outage{fault: f, member: member, Span: workload.Span{Begin: time.Now()}}
	f.begin(n)
	time.Sleep(f.lasts)
	f.end(n)
	o.End = time.Now()
	return o
}

// outage is a period in which a member was unavailable.
type outage struct {
	fault  memberFault
	member int
	workload.Span
}

func (o outage) String() string { return fmt.Sprintf("member %d %s", o.member, o.fault.name) }

func (o outage) overlaps(s workload.Span) bool { return s.Begin.Before(o.End) && s.End.After(o.Begin) }

// slowest returns the longest request to another member that overlaps the
// outage.
func (o outage) slowest(spans [][]workload.Span) time.Duration {
	var longest time.Duration
	for m := range spans {
		for _, s := range spans[m] {
			if m != o.member && o.overlaps(s) {
				longest = max(longest, s.Took())
			}
		}
	}
	return longest
}

// readDirectly measures the machine's baseline latency by reading each member
// directly, bypassing metaetcd and the injected faults. The returned function
// stops it and returns each member's reads.
func (b *fixture) readDirectly() func() [][]workload.Span {
	b.t.Helper()
	ctx, cancel := context.WithCancel(b.t.Context())
	var g errgroup.Group
	spans := make([][]workload.Span, members)
	for i, m := range b.cluster.Members {
		cli := m.DirectClient(b.t)
		g.Go(func() error {
			for ctx.Err() == nil {
				begin := time.Now()
				if _, err := cli.Get(ctx, "any"); err == nil { // The member may be stopped.
					spans[i] = append(spans[i], workload.Span{Begin: begin, End: time.Now()})
				}
				time.Sleep(2 * pace)
			}
			return nil
		})
	}
	return func() [][]workload.Span {
		cancel()
		_ = g.Wait()
		return spans
	}
}

// requireUnaffected requires that single keys on the other members were read
// and written promptly throughout an outage. machine is the slowest baseline
// request of that period.
func (b *fixture) requireUnaffected(h *workload.History, o outage, machine time.Duration) {
	b.t.Helper()
	for m, groups := range b.groups {
		if m == o.member {
			continue
		}
		key := groups[0] + "probe"
		var reads, writes []time.Duration
		for _, r := range h.Reads {
			if r.Present && r.Key == key && o.overlaps(r.Span) {
				reads = append(reads, r.Took())
			}
		}
		for _, w := range h.Writes {
			if w.Effects[0].Key == key && o.overlaps(w.Span) {
				writes = append(writes, w.Took())
			}
		}
		require.NotEmpty(b.t, reads)
		require.NotEmpty(b.t, writes)
		b.t.Logf("%s: on member %d: %d reads, median %s, worst %s; %d writes, median %s, worst %s; reads without metaetcd, worst %s",
			o, m, len(reads), median(reads), slices.Max(reads), len(writes), median(writes), slices.Max(writes), machine)
		for _, took := range [][]time.Duration{reads, writes} {
			require.Less(b.t, quantile(took, 0.9), unaffectedBound+sequentialRequests*machine)
			require.Less(b.t, slices.Max(took), 2*unaffectedBound+sequentialRequests*machine, "this allows for waiting on a member lock")
		}
	}
}
