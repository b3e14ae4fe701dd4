package damage

import (
	"context"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.uber.org/zap"

	"github.com/metaetcd/metaetcd/internal/cluster/topology"
	"github.com/metaetcd/metaetcd/internal/cluster/wire"
	"github.com/metaetcd/metaetcd/internal/format"
	"github.com/metaetcd/metaetcd/internal/syncutil"
)

const (
	// syncInterval is the time between two exchanges with the witnesses.
	syncInterval = time.Second
	// syncTimeout limits one exchange.
	syncTimeout = 5 * time.Second
	// refreshTimeout limits how long a new connection waits for the witnesses. A
	// member must not need the coordinator to be available.
	refreshTimeout = 500 * time.Millisecond
	// swapsPerTxn keeps a transaction well within any etcd's --max-txn-ops.
	swapsPerTxn = 16
)

// Monitor holds the guards of a process. It is safe for concurrent use.
type Monitor struct {
	logger    *zap.Logger
	repairing bool
	woken     chan struct{} // for Run, when a guard has found damage
	running   atomic.Bool   // Run was called, so the process has started

	mu        sync.Mutex
	guards    map[int]*Guard // by member number, also of members that have left
	now       layout
	skipUntil time.Time // refresh does nothing before then
}

// layout is what a Monitor needs of one version of the topology.
type layout struct {
	coordinator pb.KVClient
	cluster     uint64
	version     int64
	guards      []*Guard
}

// NewMonitor returns a Monitor without guards. The process of a repair ignores the
// foreign writes from before its start, and writes no witnesses.
func NewMonitor(logger *zap.Logger, repairing bool) *Monitor {
	return &Monitor{logger: logger, repairing: repairing, woken: make(chan struct{}, 1), guards: map[int]*Guard{}}
}

// Follow moves on to a version of the topology. A member with a new number has no
// past, and a cut ends the damage of the foreign writes before it.
func (m *Monitor) Follow(t format.TopologyRecord, coordinator pb.KVClient) {
	m.mu.Lock()
	defer m.mu.Unlock()
	m.now = layout{coordinator: coordinator, cluster: t.ClusterID, version: t.Version()}
	for _, member := range t.Members {
		g := m.guards[member.Number]
		if g == nil {
			g = newGuard(m, member)
			m.guards[member.Number] = g
			if m.running.Load() { // The member has just joined, and requests are waiting.
				g.admit()
			}
		}
		g.follow(t.State().Cuts[member.Name])
		m.now.guards = append(m.now.guards, g)
	}
}

// Guard returns the guard of a member, or nil if no version that was passed to
// Follow had it in its layout.
func (m *Monitor) Guard(number int) *Guard {
	m.mu.Lock()
	defer m.mu.Unlock()
	return m.guards[number]
}

// Identity returns the identity of a member that t names. If the member has a
// guard, servers that are damaged lack the identity.
func (m *Monitor) Identity(t format.TopologyRecord, member format.TopologyMember) wire.Identity {
	id := topology.IdentityOf(t, member)
	if g := m.Guard(member.Number); g != nil {
		return identity{id, g}
	}
	return id
}

func (m *Monitor) layout() layout {
	m.mu.Lock()
	defer m.mu.Unlock()
	return m.now
}

// Load passes the witnesses on to the guards. Call it after Follow.
func (m *Monitor) Load(ctx context.Context) error {
	_, err := m.layout().load(ctx)
	return err
}

func (l layout) load(ctx context.Context) (map[int]Witness, error) {
	stored, err := ReadWitnesses(ctx, l.coordinator, l.cluster)
	for _, g := range l.guards {
		g.adopt(stored[g.number])
	}
	return stored, err
}

// refresh is Load for a new connection. If the coordinator does not respond soon,
// the guards keep what they know, and the next connections do not wait.
func (m *Monitor) refresh(ctx context.Context) {
	m.mu.Lock()
	skip := time.Now().Before(m.skipUntil)
	m.mu.Unlock()
	if skip {
		return
	}
	within, cancel := context.WithTimeout(ctx, refreshTimeout)
	defer cancel()
	if m.Load(within) != nil && ctx.Err() == nil {
		m.mu.Lock()
		defer m.mu.Unlock()
		m.skipUntil = time.Now().Add(syncInterval)
	}
}

// Run exchanges the guards' knowledge with the witnesses until ctx ends: every
// second, and at once when there is new damage.
func (m *Monitor) Run(ctx context.Context) {
	m.running.Store(true)
	tick := time.NewTicker(syncInterval)
	defer tick.Stop()
	for outage := new(syncutil.Outage); ; {
		within, cancel := context.WithTimeout(ctx, syncTimeout)
		_, err := m.exchange(within)
		cancel()
		switch {
		case err == nil:
			outage.End()
		case !wire.IsTransient(err) && ctx.Err() == nil && outage.Begin(): // The clock reports an outage.
			m.logger.Warn("could not record on the coordinator what the members hold; a rollback may go unnoticed",
				zap.Error(err))
		}
		select {
		case <-tick.C:
		case <-m.woken:
		case <-ctx.Done():
			return
		}
	}
}

// Flush returns once the witnesses have all that the guards know.
func (m *Monitor) Flush(ctx context.Context) error {
	for {
		if complete, err := m.exchange(ctx); complete || err != nil {
			return err
		}
	}
}

// exchange reads the witnesses, and raises those that are behind. complete is false
// if another process has changed one in between.
func (m *Monitor) exchange(ctx context.Context) (complete bool, err error) {
	l := m.layout()
	stored, err := l.load(ctx)
	if err != nil || m.repairing {
		return true, err
	}
	var swaps []*pb.RequestOp
	for _, g := range l.guards {
		was, w := stored[g.number], g.memory()
		if w.Foreign != nil && w.Foreign.Revision == 0 {
			w.Foreign = nil
		}
		w.Version, w.modRevision = l.version, was.modRevision
		if was.Version <= l.version && w.tellsMoreThan(was) {
			swaps = append(swaps, w.swap(l.cluster, g.number))
		}
	}
	complete = true
	for some := range slices.Chunk(swaps, swapsPerTxn) {
		resp, err := l.coordinator.Txn(ctx, &pb.TxnRequest{Success: some})
		if err != nil {
			return false, wire.WithMember("", err)
		}
		for _, r := range resp.Responses {
			complete = complete && r.GetResponseTxn().GetSucceeded()
		}
	}
	return complete, nil
}
