package server

import (
	"context"
	"errors"
	"sync"
	"time"

	"go.uber.org/zap"
	"google.golang.org/grpc/status"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"

	"github.com/metaetcd/metaetcd/cmd/metaetcd/internal/space"
	"github.com/metaetcd/metaetcd/internal/etcd/wire"
	"github.com/metaetcd/metaetcd/internal/maintenance"
	"github.com/metaetcd/metaetcd/internal/syncutil"
)

// defragmenter defragments the servers of all clusters, one at a time. As in
// etcd, the work goes on after its caller has left.
//
// A call waits for a pass over all servers that begins after it, because a
// compaction may have come in between. A pass leaves out the servers that an
// earlier one has done for a caller who left, unless they have space to free
// again. So a client whose timeout is shorter than the work succeeds by retrying.
type defragmenter struct {
	clusters func() []maintenance.Cluster
	stopper  *syncutil.Stopper
	logger   *zap.Logger

	running    chan struct{} // a semaphore, held during a pass
	unreported sync.Map      // has the endpoints that were done since a caller last got a result

	mu   sync.Mutex
	next *pass // it has not begun, so callers share it; may be nil
}

func newDefragmenter(clusters func() []maintenance.Cluster, stopper *syncutil.Stopper, lg *zap.Logger) *defragmenter {
	return &defragmenter{clusters: clusters, stopper: stopper, logger: lg, running: make(chan struct{}, 1)}
}

type pass struct {
	done    chan struct{}
	skipped []string // set before done is closed
}

// defragment returns an error that names the servers that it had to skip.
func (d *defragmenter) defragment(ctx context.Context) error {
	p := d.schedule()
	if p == nil {
		return rpctypes.ErrGRPCStopped
	}
	if err := syncutil.Await(ctx, p.done); err != nil {
		return status.FromContextError(ctx.Err()).Err()
	}
	d.unreported.Clear()
	if len(p.skipped) > 0 {
		return maintenance.Incomplete("defragmented all servers but these", p.skipped)
	}
	return nil
}

// schedule returns the next pass, or nil if the server is stopping.
//
//nolint:contextcheck,nolintlint // the pass outlives its callers; this hides it from their checks
func (d *defragmenter) schedule() *pass {
	d.mu.Lock()
	defer d.mu.Unlock()
	if p := (&pass{done: make(chan struct{})}); d.next == nil && d.stopper.Spawn(func() { d.run(d.stopper.Context(), p) }) {
		d.next = p
	}
	return d.next
}

func (d *defragmenter) run(ctx context.Context, p *pass) {
	defer close(p.done)
	d.running <- struct{}{}
	defer func() { <-d.running }()
	d.mu.Lock()
	d.next = nil
	d.mu.Unlock()
	for _, c := range d.clusters() {
		p.skipped = append(p.skipped, d.cluster(ctx, c)...)
	}
}

var errAfterFailure = errors.New("not tried after that failure, to keep the quorum")

// cluster defragments a cluster's available servers until one fails; see
// space.LeaderLast. It returns why it has skipped the others.
func (d *defragmenter) cluster(ctx context.Context, c maintenance.Cluster) (skipped []string) {
	failed := false
	for _, r := range space.LeaderLast(c.Survey(ctx, wire.LongWait)) {
		var err error
		switch {
		case r.Err != nil:
			err = r.Err
		case failed:
			err = errAfterFailure
		default:
			err = d.one(ctx, c, r)
			failed = err != nil
		}
		if err != nil {
			d.logger.Warn("skipped a server in defragmenting",
				zap.Stringer("cluster", c), zap.String("endpoint", r.Endpoint), zap.Error(err))
			skipped = append(skipped, c.Problem(r.Endpoint, err))
		}
	}
	return skipped
}

// one defragments the server that has sent a report, if that is due.
func (d *defragmenter) one(ctx context.Context, c maintenance.Cluster, r wire.Reply[wire.Report]) error {
	if _, done := d.unreported.Load(r.Endpoint); done && isCompact(r.Value.Status) {
		return nil
	}
	lg, begin := d.logger.With(zap.Stringer("cluster", c), zap.String("endpoint", r.Endpoint)), time.Now()
	if r.Value.Status.GetIsLearner() {
		lg.Warn("etcd does not defragment a learner")
		return nil
	}
	if _, err := pb.NewMaintenanceClient(r.Conn).Defragment(ctx, &pb.DefragmentRequest{}); err != nil {
		return err
	}
	d.unreported.Store(r.Endpoint, true)
	lg.Info("defragmented", zap.Duration("took", time.Since(begin)))
	return nil
}

// isCompact reports whether less than a tenth of a database is free. A few pages
// always are.
func isCompact(st *pb.StatusResponse) bool {
	return st.GetDbSize()-st.GetDbSizeInUse() < st.GetDbSize()/10
}
