// Package clock allocates stamps on the coordinator. The clock is a
// fetch-and-add counter that can be rebuilt from the members if the coordinator
// loses all its data.
//
// etcd has no atomic add, but every put raises a key's version by one. The keys
// w_00 to w_11 are digits with the weights 2^i. To allocate k stamps, one
// transaction puts the digits of k's set bits and reads all of them:
//
//	clock = start + ahead + Σ 2^i·(version(w_i) − 1)
//
// Here start is where the epoch began, and ahead is the number of stamps that
// holders have counted in memory. The transaction never conflicts and allocates
// up to [MaxTake] stamps, so concurrent callers share one (batch.go,
// allocate.go).
//
// A process that is alone holds the clock: it counts in memory until another
// process starts (hold.go, ownership.go, monitor.go). An incarnation is one copy
// of the coordinator's data, from one wipe to the next (rebuild.go).
//
// Invariants:
//
//   - Within an epoch, each stamp goes to at most one caller, in dense ranges.
//   - A caller joins only requests that are sent after it arrived. So a call
//     that ended before another began has a lower stamp or an older epoch.
//   - Every allocation and read compares a record whose nonce is unique to one
//     incarnation and one change of ownership. So a process notices a wiped,
//     rebuilt or held clock before it uses it.
//   - The first stamp of an epoch is above every stamp that committed, and
//     every fence that was raised, before that epoch. Stamps of older epochs
//     can no longer commit.
//   - Every epoch belongs to one version of the topology, and a Clock adopts
//     only those of its own (freeze.go).
//   - No read relies on a coordinator's clock once its successor has one
//     (trust.go).
//
// See docs/architecture/clock.md and held-clock.md.
package clock

import (
	"context"
	"fmt"
	"sync"
	"sync/atomic"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/pkg/v3/notify"
	"go.uber.org/zap"
	"google.golang.org/grpc/status"

	"github.com/metaetcd/metaetcd/internal/etcd/wire"
	"github.com/metaetcd/metaetcd/internal/format"
	"github.com/metaetcd/metaetcd/internal/syncutil"
)

// Member is a member cluster, from whose records a lost clock is rebuilt.
type Member struct {
	Name string
	KV   pb.KVClient

	// Highest returns the highest stamp that the member had received by a
	// member revision, given its clock record there. It is correct even if
	// release 0.2 has lowered that record. It may be nil.
	Highest func(ctx context.Context, rev int64, clock format.ClockRecord) (int64, error)
}

// Hooks are called from the clock's own goroutines. They must be fast and must
// not call the clock. Any hook may be nil.
type Hooks struct {
	Allocated func(stamps int64, took time.Duration) // an allocation succeeded
	Read      func(took time.Duration)               // a read succeeded
	// Rebuilt is called when this process has created a clock on a coordinator
	// that was new or had lost its data.
	Rebuilt func(epoch, start int64)
	// Held is called when this process starts or stops holding the clock.
	Held func(held bool)
	// Revoked is called when this process has revoked the hold of an
	// unresponsive one.
	Revoked func()
}

// Config configures a Clock. Its clients do not retry writes (see package
// wire), although a repeated allocation would only leave a gap.
type Config struct {
	Coordinator pb.KVClient
	Members     []Member

	// Highest returns the highest stamp seen in any member's log, or 0. It is
	// called before each allocation or read. A clock that then turns out to be
	// below that stamp has gone backwards.
	Highest func() int64

	// AllFull reports whether all members refuse writes; see full.go. A wrong
	// answer never gives a wrong reading. It may be nil.
	AllFull func() bool

	// SingleServer disables hedging, because the coordinator has no other
	// server that could respond sooner.
	SingleServer bool

	// Unused receives the stamps first to first+k-1 if they were allocated but
	// no caller waits for them any more. It may abandon them so that they leave
	// no gap. It may be nil.
	Unused func(first, k, epoch int64)

	// Check is called before members are raised to replace a lost clock. It must fail
	// if one has gone back, and return those of which nobody can tell. It may be nil.
	Check func(ctx context.Context) (unwitnessed []string, err error)

	// Restore recreates the coordinator's other data after a loss. It is called
	// before the new clock is created, when all members are in the new epoch
	// and their data from older epochs is final.
	//
	// Restore must guard its writes with the given compares, and fail if they
	// do not hold. They hold until a process creates the clock or the
	// coordinator loses its data again. Several processes may run Restore at
	// once, and the coordinator may have lost only part of its data. Restore is
	// not called if only a hold was revoked. It may be nil.
	Restore func(ctx context.Context, incarnation []*pb.Compare) error

	// Watches is the coordinator's Watch service, through which the holder
	// learns of requests for the clock. If it is nil, this process neither
	// holds the clock nor monitors other holders, and must not call Confirm.
	Watches pb.WatchClient

	// Alone reports whether no other process is running. The process acquires
	// and keeps the clock only then. A wrong answer never gives a wrong stamp.
	// If Alone is nil, the process takes itself to be alone.
	Alone func(ctx context.Context) (bool, error)

	Layout Layout

	ClusterID     uint64 // the meta cluster's id
	CoordinatorID uint64 // the coordinator's etcd cluster id

	Logger *zap.Logger // nil disables logging
	Hooks  Hooks
	Tuning Tuning

	// CompactEvery is the number of coordinator revisions between compactions
	// of the coordinator. The default is 10,000.
	CompactEvery int64
}

const (
	defaultCompactEvery = 10_000

	// rpcTimeout limits one request. It is longer than etcd's own timeout for
	// applying a request.
	rpcTimeout = 10 * time.Second
)

// Clock is one process's view of the coordinator. It is safe for concurrent
// use.
//
// One allocation and one read can be in flight at a time. Callers that arrive
// meanwhile share the next one. A late allocation is hedged.
type Clock struct {
	cfg Config
	log *zap.Logger

	stopper *syncutil.Stopper // stopped by Close

	epoch   atomic.Pointer[epochState] // nil before Open
	changed *notify.Notifier           // fires when the epoch changes
	// recovery is a semaphore that serializes changes of epoch and ownership.
	recovery chan struct{}

	recordReads *syncutil.Batcher[struct{}, *records] // for DetectRestore

	hold         hold
	prover       atomic.Uint32                        // selects the member that proves holds
	epochReads   []*syncutil.Batcher[struct{}, int64] // by member; see proveOn
	singleWriter singleWriterDetector

	wakeAlloc, wakeRead, wakeOwnership chan struct{}

	silence wire.Silence // of the coordinator
	trust   *trust

	hedgeTimer wire.HedgeTimer    // for allocations
	lateAllocs wire.LateResponses // hedged allocations that lost

	mu        sync.Mutex
	allocs    []*batch // waiting allocations, oldest first
	reads     []*batch // waiting reads, oldest first
	lastErr   error    // the coordinator's last error, until it responds
	memberErr error    // the last member error that delayed callers
	probing   bool     // the goroutine of startProbing is running
	// compacted is the coordinator revision of the last compaction, or of the
	// first response.
	compacted int64
}

// New returns a clock. The caller must call Open before using it, and Close
// afterwards.
func New(cfg Config) *Clock {
	if cfg.Logger == nil {
		cfg.Logger = zap.NewNop()
	}
	if cfg.CompactEvery <= 0 {
		cfg.CompactEvery = defaultCompactEvery
	}
	if cfg.Highest == nil {
		cfg.Highest = func() int64 { return 0 }
	}
	c := &Clock{
		cfg: cfg, log: cfg.Logger, stopper: syncutil.NewStopper(context.Background()),
		recovery:  make(chan struct{}, 1),
		wakeAlloc: make(chan struct{}, 1), wakeRead: make(chan struct{}, 1),
		wakeOwnership: make(chan struct{}, 1),
		changed:       notify.NewNotifier(),
		trust:         newTrust(),
		singleWriter:  singleWriterDetector{patience: cfg.Tuning.patience()},
	}
	c.recordReads = sharedReads(c.stopper, c.readRecords)
	for _, m := range cfg.Members {
		c.epochReads = append(c.epochReads, c.newEpochReads(m))
	}
	c.stopper.Spawn(func() { c.serve(c.wakeAlloc, c.nextAlloc) })
	c.stopper.Spawn(func() { c.serve(c.wakeRead, c.nextRead) })
	if cfg.Watches != nil {
		c.stopper.Spawn(c.runOwnership)
		c.stopper.Spawn(c.monitor)
		c.stopper.Spawn(c.renewTrust)
	}
	return c
}

// Close fails all waiting calls with ErrClosed and waits for the clock's
// goroutines. It is idempotent.
func (c *Clock) Close() {
	c.stopper.Stop(ErrClosed)
	c.stopper.Wait()
}

// Take returns the stamps first to first+k-1 and their epoch. They are
// allocated after the call began. k must be in [1, MaxTake].
//
// Take retries until ctx ends or an error is permanent, such as a wrong
// coordinator. If ctx ends while the allocation is in flight, the stamps go to
// Config.Unused.
func (c *Clock) Take(ctx context.Context, k int64) (first, epoch int64, err error) {
	if k < 1 || k > MaxTake {
		return 0, 0, fmt.Errorf("metaetcd: %d stamps at once, want 1 to %d", k, MaxTake)
	}
	if err := ctx.Err(); err != nil {
		return 0, 0, err
	}
	if last, epoch, held := c.hold.count(k); held {
		return last - k + 1, epoch, nil
	}
	b, offset := c.join(ctx, &c.allocs, k)
	syncutil.Wake(c.wakeAlloc)
	if err := c.await(ctx, b, span{offset, k}); err != nil {
		return 0, 0, err
	}
	return b.first(offset), b.epoch, nil
}

// Read returns the highest allocated stamp and its epoch, as read after the
// call began. It retries like Take. While another process holds the clock, or all
// members are full, it leaves out stamps that are above all records on the members.
func (c *Clock) Read(ctx context.Context) (now, epoch int64, err error) {
	return c.StartRead(ctx).Wait(ctx)
}

// Reading is a Read in progress.
type Reading struct {
	c  *Clock
	b  *batch         // nil if of has the result
	of *memberReading // see StartReadOf
}

// StartRead begins a Read without waiting for it. The read continues if ctx
// ends.
func (c *Clock) StartRead(ctx context.Context) Reading {
	b, _ := c.join(ctx, &c.reads, 0)
	syncutil.Wake(c.wakeRead)
	return Reading{c: c, b: b}
}

// Wait returns the result of the read. It must be called at most once.
func (r Reading) Wait(ctx context.Context) (now, epoch int64, err error) {
	if r.of != nil {
		return r.waitOf(ctx)
	}
	if err := r.c.await(ctx, r.b, span{}); err != nil {
		return 0, 0, err
	}
	return r.b.clock, r.b.epoch, nil
}

// await waits for a batch in which the caller has reserved the given span.
func (c *Clock) await(ctx context.Context, b *batch, wanted span) error {
	select {
	case <-b.done:
		return b.err
	case <-ctx.Done():
		return c.leave(ctx, b, wanted)
	case <-c.stopper.Context().Done():
		return ErrClosed
	}
}

// exchange sends one transaction to the coordinator and checks the cluster id
// of the response.
func (c *Clock) exchange(ctx context.Context, req *pb.TxnRequest) (*pb.TxnResponse, error) {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	timeout := syncutil.AfterAwake(rpcTimeout, cancel)
	c.silence.Begin()
	resp, err := c.cfg.Coordinator.Txn(ctx, req)
	if expired := !timeout.Stop(); expired && err != nil {
		err = context.DeadlineExceeded
	}
	if !wire.IsTransient(err) { // A rejection is a response too.
		c.silence.End()
	}
	if err != nil {
		return nil, coordinatorError(err)
	}
	if got := resp.Header.ClusterId; got != c.cfg.CoordinatorID {
		return nil, &WrongCoordinatorError{Want: c.cfg.CoordinatorID, Got: got}
	}
	c.maybeCompact(resp.Header.Revision) //nolint:contextcheck // the compaction outlives the call
	return resp, nil
}

// exchangeHedged is like exchange, but hedges a late request. The request must
// be safe to apply twice, at any time. A change of ownership is, because it
// compares the previous record.
func (c *Clock) exchangeHedged(ctx context.Context, req *pb.TxnRequest) (*pb.TxnResponse, error) {
	if c.cfg.SingleServer {
		return c.exchange(ctx, req)
	}
	resp, err := wire.HedgedRequest[*pb.TxnResponse]{
		Timer: &c.hedgeTimer, IsTransient: func(err error) bool { return !permanent(err) },
		Send: func(ctx context.Context) (*pb.TxnResponse, error) { return c.exchange(ctx, req) },
	}.Do(ctx)
	if err != nil && err == ctx.Err() { //nolint:errorlint // report it as a lost response: the request may have been applied
		err = wire.WithMember("", status.FromContextError(err).Err())
	}
	return resp, err
}
