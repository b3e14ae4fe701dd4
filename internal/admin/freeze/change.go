package freeze

import (
	"context"
	"errors"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.uber.org/zap"

	"github.com/metaetcd/metaetcd/internal/clock"
	"github.com/metaetcd/metaetcd/internal/etcd/wire"
	"github.com/metaetcd/metaetcd/internal/format"
	"github.com/metaetcd/metaetcd/internal/kv/crosstxn"
)

// Change describes one change of the topology. The fields up to Next are required.
type Change struct {
	Topology    format.TopologyRecord // the version to follow
	Coordinator pb.KVClient           // the coordinator of the next version
	Members     []clock.Member        // the members of Topology, sorted by name
	Logger      *zap.Logger
	// Next returns the next version, given the state in which the period ends.
	Next func(epoch int64, b format.Boundary) (format.TopologyRecord, error)

	// InUse is the epoch of the clock, if the caller is a process that has just read it.
	// Commit then ends no other, and relies on the process's checks of the clusters.
	InUse int64
	// MaxTxnOps is the members' lowest --max-txn-ops, or 0 if that is not known.
	MaxTxnOps int
	// Joining are the members that the next version adds. Frozen must raise them.
	Joining []clock.Member
	// Lost names the members that are given up. Their entries in Members are the etcds
	// that take their places, and Next must make a cut.
	Lost []string
	// Succession is set if Coordinator replaces the coordinator that Topology names.
	// Next must record the new coordinator.
	Succession *Succession

	// Check may reject the state of the clusters before anything is suspended. It returns
	// the intent from which other processes finish a change with lost members.
	Check func(Survey) (intent []byte, err error)
	// Frozen runs once no key changes any more.
	Frozen func(ctx context.Context, epoch int64) error
	// Records returns operations that every member applies before the commit. It runs
	// concurrently with the drain.
	Records func(ctx context.Context) ([]*pb.RequestOp, error)
	// Committed runs after the commit, while the other processes still wait.
	Committed func(ctx context.Context, next format.TopologyRecord) error
}

// Succession is the replacement of the coordinator.
type Succession struct {
	Old pb.KVClient // nil if it does not respond
}

// Result says what an attempt has done, also if it has failed.
type Result struct {
	Next     format.TopologyRecord // valid after a commit
	Paused   time.Duration         // from the suspension to the thaw; 0 if Frozen is false
	Frozen   bool                  // the attempt has suspended the clock
	OldEnded bool                  // it has deleted the clock of Succession.Old
	Loss     crosstxn.Loss
}

// Interrupted reports whether an attempt has failed because of another process or an
// unavailable cluster, so that the next may succeed.
func Interrupted(err error) bool { return errors.Is(err, clock.ErrOvertaken) || wire.IsTransient(err) }

// cuts reports whether the change gives up members.
func (c *Change) cuts() bool { return len(c.Lost) > 0 }
