package member

import (
	"context"
	"sync"
	"sync/atomic"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.uber.org/zap"

	"github.com/metaetcd/metaetcd/internal/log/history"
	"github.com/metaetcd/metaetcd/internal/syncutil"
)

// Member is one member cluster as this process talks to it. It is safe for concurrent use.
type Member struct {
	Config

	points, present *points
	states          *points // as present, for writes: they may hold locks, and do not queue behind users' gets
	glances         *glances

	availability *availability

	newest   syncutil.Watermark // the highest member revision that it has shown
	wentBack atomic.Bool        // see WentBack

	mu   sync.Mutex
	from []byte // where LookForStrays goes on; nil: at the first key
}

// Config is what a member is made of. It does not change.
type Config struct {
	Index int    // its place in the order of names
	Name  string // for errors

	// KV is its KV service, which sends writes once; see internal/wire. Watches returns a client of its Watch service for each use:
	// such a client learns how long the servers take to answer what it is used for.
	KV      pb.KVClient
	Watches func() pb.WatchClient

	// Version asks its servers for their versions, and returns that of one that is too old for TellsProgress, if there is one. nil: all are new.
	Version func(ctx context.Context) (string, error)

	Life      *syncutil.Stopper // of the process
	Timeout   time.Duration     // of a request that several callers share
	MaxTxnOps int               // the member's --max-txn-ops
	Logger    *zap.Logger

	AwayTimeout time.Duration // see Awaited; 0: endless

	// Stopped returns why nothing may be sent any more; nil: it may. Reached is told the member revisions that answers show, and
	// Seen of every request. They are called concurrently, and are fast.
	Stopped func() error
	Reached func(member int, rev int64)
	Seen    func(member int, method string, err error)
}

// New returns a member to which nothing has been sent yet. It starts nothing.
func New(cfg Config) *Member {
	m := &Member{Config: cfg, availability: newAvailability()}
	m.points, m.present, m.states, m.glances = m.newPoints(), m.newPresent(), m.newPresent(), m.newGlances()
	return m
}

// Past returns the member's history.
func (m *Member) Past() history.Member { return history.Of(m.KV, m.Watches(), m.ReadPoint) }

// Linger is how long Close waits for requests that are under way. For outcomes it waits twice as long.
const Linger = 500 * time.Millisecond
