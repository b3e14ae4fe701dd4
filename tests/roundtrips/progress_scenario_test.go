package roundtrips

import (
	"fmt"
	"math/rand/v2"
	"strings"
	"time"

	"github.com/metaetcd/metaetcd"
)

// areas are the prefixes that the loads use, and that rules place.
var areas = []string{"/a/", "/b/", "/c/", "/d/"}

// scenario is everything that TestProgress draws for one run.
type scenario struct {
	sites     []site // the members, and then the coordinator
	endpoints int    // of each cluster
	rules     []metaetcd.Rule
	reserve   int
	processes int             // those without a load are idle
	detours   []time.Duration // by process; added to each of its round trips
	loads     []load
	fault     fault
}

// site is the distance and the disk of a cluster.
type site struct{ roundTrip, commit time.Duration }

// load is a group of workers that repeat one kind of request without a pause.
type load struct {
	kind    loadKind
	senders []int     // the process of each worker
	areas   [3]string // the first two are written, and the last has the guard
	lease   leaseUse
	guard   guardUse
}

type leaseUse string

const (
	noLease       leaseUse = "no lease"
	renewedLease  leaseUse = "a renewed lease"
	expiringLease leaseUse = "leases that expire"
	revokedLease  leaseUse = "leases that another process revokes"
)

type guardUse string

const (
	noGuard        guardUse = "no guard"
	steadyGuard    guardUse = "guarded by a mutex"
	rewrittenGuard guardUse = "guarded by a mutex whose key is rewritten"
)

// fault is what goes wrong, and where.
type fault struct {
	kind    faultKind
	cluster int // an index of sites
	server  int
	process int
	after   time.Duration // from the start of the loads
}

type faultKind string

const (
	noFault        faultKind = "nothing fails"
	clusterHangs   faultKind = "the cluster hangs"
	clusterRefuses faultKind = "the cluster refuses connections"
	serverHangs    faultKind = "one server of the cluster hangs"
	serverRefuses  faultKind = "one server of the cluster refuses connections"
	memberFull     faultKind = "the member has the alarm NOSPACE"
	memberSlow     faultKind = "the member's commits take seconds"
	membersSlow    faultKind = "all members' commits take seconds"
	processCutOff  faultKind = "the process is cut off"
)

// oneOf draws a choice. Repeating one makes it more likely.
func oneOf[T any](random *rand.Rand, choices ...T) T { return choices[random.IntN(len(choices))] }

func memberName(i int) string { return fmt.Sprint("m", i) }

func (s *scenario) coordinator() int { return len(s.sites) - 1 }

func drawScenario(random *rand.Rand) scenario {
	s := scenario{
		endpoints: oneOf(random, 1, 3, 3),
		reserve:   oneOf(random, 0, 10),
		processes: oneOf(random, 1, 2, 2, 3, 3, 3, 4+random.IntN(9)),
	}
	members := oneOf(random, 2, 3, 3, 4)
	for range members + 1 {
		// Shorter distances would cost more CPU for each simulated second.
		s.sites = append(s.sites, site{
			roundTrip: oneOf[time.Duration](random, 10, 20, 20, 40, 150) * time.Millisecond,
			commit:    oneOf[time.Duration](random, 0, 0, 4, 10, 60) * time.Millisecond,
		})
	}
	for i, area := range areas {
		rule := metaetcd.Rule{Prefix: area, Segments: oneOf(random, 0, 0, 3)}
		for n := range oneOf(random, 0, 1, 1, 1, 1, 2) {
			rule.Members = append(rule.Members, memberName((i+n)%members))
		}
		if len(rule.Members) > 0 {
			s.rules = append(s.rules, rule)
		}
	}
	for range 1 + random.IntN(4) {
		s.loads = append(s.loads, s.drawLoad(random))
	}
	s.fault = s.drawFault(random)
	for range s.processes {
		s.detours = append(s.detours, oneOf[time.Duration](random, 0, 0, 4, 30)*time.Millisecond)
	}
	return s
}

func (s *scenario) drawLoad(random *rand.Rand) load {
	l := load{kind: oneOf(random, loadKinds...), lease: noLease, guard: noGuard}
	for i := range l.areas {
		l.areas[i] = oneOf(random, areas...)
	}
	first, spread := random.IntN(s.processes), oneOf(random, 1, 1, 3)
	for worker := range oneOf(random, 1, 2, 4) {
		l.senders = append(l.senders, (first+worker%spread)%s.processes)
	}
	if l.kind.writes {
		l.lease = oneOf(random, noLease, noLease, renewedLease, expiringLease, revokedLease)
		l.guard = oneOf(random, noGuard, noGuard, steadyGuard, rewrittenGuard)
	}
	return l
}

func (s *scenario) drawFault(random *rand.Rand) fault {
	kinds := []faultKind{noFault, clusterHangs, clusterHangs, clusterRefuses, memberFull, memberSlow, membersSlow, processCutOff}
	if s.endpoints > 1 {
		kinds = append(kinds, serverHangs, serverHangs, serverRefuses)
	}
	f := fault{
		kind:    oneOf(random, kinds...),
		cluster: random.IntN(len(s.sites)),
		server:  random.IntN(s.endpoints),
		process: random.IntN(s.processes),
		after:   time.Second + time.Duration(random.Int64N(int64(2*time.Second))),
	}
	if f.kind == memberFull || f.kind == memberSlow {
		f.cluster = random.IntN(s.coordinator())
	}
	return f
}

func (s *scenario) clusterName(i int) string {
	if i == s.coordinator() {
		return "coordinator"
	}
	return memberName(i)
}

func (s *scenario) describe() string {
	var b strings.Builder
	fmt.Fprintf(&b, "processes at %v, %d endpoints, a reserve of %d %%\n", s.detours, s.endpoints, s.reserve)
	for i, at := range s.sites {
		fmt.Fprintf(&b, "%s: %v + %v a commit; ", s.clusterName(i), at.roundTrip, at.commit)
	}
	for _, r := range s.rules {
		fmt.Fprintf(&b, "%s on %v by %d segments; ", r.Prefix, r.Members, r.Segments)
	}
	for i, l := range s.loads {
		fmt.Fprintf(&b, "\nload %d: %s in %v by the processes %v, %s, %s", i, l.kind.name, l.areas, l.senders, l.lease, l.guard)
	}
	fmt.Fprintf(&b, "\nfault: %s (%s, process %d)", s.fault.kind, s.clusterName(s.fault.cluster), s.fault.process)
	return b.String()
}
