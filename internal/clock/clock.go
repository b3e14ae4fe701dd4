// Package clock takes stamps from the coordinator: a blind, dense fetch-and-add that survives the loss of all of the
// coordinator's data.
//
// etcd has no add, but a put raises its key's version by one. So the keys w_00 … w_11 are binary digits of weight 2^i,
// and adding k is one transaction that puts the digits of k's set bits and reads them all: the clock is
// base + ahead + Σ 2^i·(version(w_i) − 1), where ahead is what was counted in memory. It never conflicts, and one round trip
// hands out any number of stamps up to [MaxTake], so all callers of a process that wait share one add.
//
// Invariants:
//
//   - Within an epoch every stamp is handed out at most once, to one caller, in dense ranges.
//   - A caller joins only adds and reads that are sent after it arrived: what ended before a call began has a smaller
//     stamp, or an older epoch.
//   - Every transaction compares a record whose nonce no other life of the coordinator shares, and no other change of hands: a clock that
//     was lost, wiped, rebuilt or taken is noticed before it is used.
//   - The first stamp of an epoch is above every stamp that landed, and every fence that was raised, before the epoch;
//     stamps of older epochs cannot land any more. See rebuild.
//
// A process that is the only one to take stamps holds the clock: it counts in memory, until somebody else wants the clock. See hold.go.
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

	"github.com/metaetcd/metaetcd/internal/cluster/wire"
	"github.com/metaetcd/metaetcd/internal/syncutil"
)

// Member is a cluster whose records tell where a lost clock has to go on.
type Member struct {
	Name string
	KV   pb.KVClient

	// Highest returns the highest stamp that had arrived by a member revision,
	// also if release 087d858 has lowered the record `clock`. It may be nil.
	Highest func(ctx context.Context, rev int64) (int64, error)
}

// Hooks are called as things happen, from the clock's own goroutines: they must be fast and must not call the clock.
// Every hook may be nil.
type Hooks struct {
	Added   func(stamps int64, took time.Duration) // an add was answered
	Read    func(took time.Duration)               // a read was answered
	Rebuilt func(epoch, base int64)                // this process created a new clock, as there was none or it was lost
	Held    func(held bool)                        // this process took the clock, or does not hold it any more
	Ended   func()                                 // this process ended the hold of another one, which did not answer
}

// Config configures a Clock. Its clients send writes once, see internal/wire; an add that was repeated would only leave a gap.
type Config struct {
	Coordinator pb.KVClient
	Members     []Member

	// Highest returns the highest stamp seen in any member's log, or 0. It is called before every transaction; when
	// the answer is not above it, the coordinator went backwards.
	Highest func() int64

	// Alone says that the coordinator is a single server: where an add is late, no other could answer it sooner.
	Alone bool

	// Unused is told of stamps first, …, first+k−1 that were taken and that nobody waits for any more: it may have them marked, so that
	// they are no gap. May be nil.
	Unused func(first, k, epoch int64)

	// Restore puts on a coordinator that has lost everything what is kept there besides the clock. It is called before a
	// new clock is created, when all members are in the new epoch: what they hold of older ones is final. What it puts must be
	// guarded by life, which holds until somebody has created the clock or the coordinator loses its data again; otherwise it
	// must fail. Several processes may be at it at once, and it may be called for a coordinator that has lost only a part.
	// It is not called when only a hold was revoked. May be nil.
	Restore func(ctx context.Context, life []*pb.Compare) error

	// Watches is the coordinator's Watch service, by which a process that holds the clock learns that others want it. nil: this process never
	// holds the clock, and does not monitor the holds of others.
	Watches pb.WatchClient

	ClusterID     uint64 // the meta cluster's id
	CoordinatorID uint64 // the coordinator's etcd cluster id

	Logger *zap.Logger // nil: none
	Hooks  Hooks

	// CompactEvery is the number of coordinator revisions after which the coordinator is compacted. 0: 10,000.
	CompactEvery int64
}

const (
	defaultCompactEvery = 10_000

	// rpcTimeout bounds one request: longer than etcd itself waits for a request to be applied.
	rpcTimeout = 10 * time.Second
)

// Clock is one process's view of the coordinator. It is safe for concurrent use. Adds go out one at a time, and so do
// reads, beside them: what arrives meanwhile shares the next one. An add that is late is sent again beside itself.
type Clock struct {
	cfg Config
	log *zap.Logger

	life *syncutil.Stopper // ends with Close

	epoch    atomic.Pointer[epochState] // nil before Open
	changed  *notify.Notifier           // of the epoch
	recovery chan struct{}              // holds a token while somebody settles the epoch

	hold     hold
	prover   atomic.Uint32 // the member that proves holds
	solitude solitude

	wakeAdd, wakeRead, wakeKeeper chan struct{}

	pace   wire.HedgeTimer    // of adds
	strays wire.LateResponses // adds that nobody waits for any more

	mu        sync.Mutex
	adds      []*batch // wait for an add, oldest first
	reads     []*batch // wait for a read, oldest first
	lastErr   error    // of the coordinator; nil once it answers
	memberErr error    // of a member that callers had to wait for; nil once they are answered
	looking   bool     // whether it answers again
	compacted int64    // coordinator revision of the last compaction, or of the first answer
}

// New returns a clock that must be opened before use and closed after it.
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
		cfg: cfg, log: cfg.Logger, life: syncutil.NewStopper(context.Background()),
		recovery: make(chan struct{}, 1),
		wakeAdd:  make(chan struct{}, 1), wakeRead: make(chan struct{}, 1),
		wakeKeeper: make(chan struct{}, 1),
		changed:    notify.NewNotifier(),
	}
	c.life.Spawn(func() { c.serve(c.wakeAdd, c.nextAdd) })
	c.life.Spawn(func() { c.serve(c.wakeRead, c.nextRead) })
	if cfg.Watches != nil {
		c.life.Spawn(c.keep)
		c.life.Spawn(c.monitor)
	}
	return c
}

// Close ends all waiting calls with ErrClosed and returns when the clock's goroutines have ended. It is idempotent.
func (c *Clock) Close() {
	c.life.Stop(ErrClosed)
	c.life.Wait()
}

// Take hands out the stamps first, …, first+k−1 of an epoch, taken after the call began; k is in [1, MaxTake].
//
// It retries until ctx ends or the coordinator turns out to be the wrong one. Stamps that were on their way to a caller
// whose ctx ended go to Config.Unused.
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
	b, offset := c.join(ctx, &c.adds, k)
	syncutil.Wake(c.wakeAdd)
	if err := c.await(ctx, b, span{offset, k}); err != nil {
		return 0, 0, err
	}
	return b.first(offset), b.epoch, nil
}

// Read returns the clock, that is the highest stamp handed out, read after the call began, and its epoch. It retries
// as Take does.
func (c *Clock) Read(ctx context.Context) (now, epoch int64, err error) {
	return c.StartRead(ctx).Wait(ctx)
}

// Reading is a Read under way.
type Reading struct {
	c *Clock
	b *batch
}

// StartRead begins a Read, for a caller that has something else to do meanwhile. It goes on when ctx ends.
func (c *Clock) StartRead(ctx context.Context) Reading {
	b, _ := c.join(ctx, &c.reads, 0)
	syncutil.Wake(c.wakeRead)
	return Reading{c, b}
}

// Wait returns what was read. It must be called at most once.
func (r Reading) Wait(ctx context.Context) (now, epoch int64, err error) {
	if err := r.c.await(ctx, r.b, span{}); err != nil {
		return 0, 0, err
	}
	return r.b.clock, r.b.epoch, nil
}

// await waits for a batch that the caller has joined for some stamps.
func (c *Clock) await(ctx context.Context, b *batch, wanted span) error {
	select {
	case <-b.done:
		return b.err
	case <-ctx.Done():
		return c.leave(ctx, b, wanted)
	case <-c.life.Context().Done():
		return ErrClosed
	}
}

// exchange sends one transaction to the coordinator and makes sure that it is the right one that answered.
func (c *Clock) exchange(ctx context.Context, req *pb.TxnRequest) (*pb.TxnResponse, error) {
	ctx, cancel := context.WithTimeout(ctx, rpcTimeout)
	defer cancel()
	resp, err := c.cfg.Coordinator.Txn(ctx, req)
	if err != nil {
		return nil, wire.Name("", err)
	}
	if got := resp.Header.ClusterId; got != c.cfg.CoordinatorID {
		return nil, &WrongCoordinatorError{Want: c.cfg.CoordinatorID, Got: got}
	}
	c.compactBehind(resp.Header.Revision) //nolint:contextcheck // it lives as long as the clock, not as the call
	return resp, nil
}

// insist is exchange for what does no harm when it is done twice, at any time: while it is late, it is sent again beside itself, as an add is. A
// change of hands may be, because it compares the one before.
func (c *Clock) insist(ctx context.Context, req *pb.TxnRequest) (*pb.TxnResponse, error) {
	if c.cfg.Alone {
		return c.exchange(ctx, req)
	}
	resp, err := wire.HedgedRequest[*pb.TxnResponse]{
		Pace: &c.pace, Passing: func(err error) bool { return !permanent(err) },
		Send: func(ctx context.Context) (*pb.TxnResponse, error) { return c.exchange(ctx, req) },
	}.Do(ctx)
	if err != nil && err == ctx.Err() { //nolint:errorlint // it may have been carried out, as with any answer that is lost
		err = wire.Name("", status.FromContextError(err).Err())
	}
	return resp, err
}
