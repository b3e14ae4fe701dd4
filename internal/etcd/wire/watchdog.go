package wire

import (
	"context"
	"sync"
	"sync/atomic"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/metaetcd/metaetcd/internal/syncutil"
)

// serverProbe reports whether the server with an ID responds to a read within
// the timeout. If not, it returns when the timeout has passed or ctx has ended.
type serverProbe func(ctx context.Context, server uint64, timeout time.Duration) bool

// watchdog tells a hung server from a busy one. Etcd sends nothing on a watch
// stream, not even progress, while it prepares a large response, and a new
// stream would only make it start that work again. So the watchdog probes the
// stream's server when half of the timeout has passed, and starts the timeout
// again if the server responds. The second half counts only while this process gets
// to run; see syncutil.AwakeTimer. It is safe for concurrent use.
type watchdog struct {
	probe serverProbe // probe is nil if the server cannot be probed.
	// maxBusy is how long the watch stream may stay silent while its server still answers the
	// probes. After that, the stream times out anyway.
	maxBusy time.Duration

	mu    sync.Mutex
	timer *time.Timer
	// timeout is the time limit of the current wait. It is 0 while the stream is not waiting for a
	// response.
	timeout   time.Duration
	busy      time.Duration // busy is how long the current wait has lasted, not counting the probes themselves.
	waits     uint64        // waits counts the starts and stops, so that a probe can tell whether its wait is over.
	suspected bool          // If suspected is set, the next probe uses suspectSilence instead of the timeout field.
	header    *pb.ResponseHeader
}

func newWatchdog(probe serverProbe, maxBusy time.Duration) *watchdog {
	d := &watchdog{probe: probe, maxBusy: maxBusy, timer: time.NewTimer(maxBusy)}
	d.timer.Stop()
	return d
}

// start is called before the stream waits for a response.
func (d *watchdog) start(timeout time.Duration) {
	d.mu.Lock()
	defer d.mu.Unlock()
	d.timeout = timeout
	d.busy = 0
	d.suspected = false
	d.waits++
	d.timer.Reset(timeout / 2)
}

// stop is called after the wait, with the header that identifies the server.
func (d *watchdog) stop(header *pb.ResponseHeader) {
	d.mu.Lock()
	defer d.mu.Unlock()
	d.timeout = 0
	d.header = header
	d.waits++
	d.timer.Stop()
}

// suspect shortens the current wait, because a server of the cluster hangs.
func (d *watchdog) suspect() {
	d.mu.Lock()
	defer d.mu.Unlock()
	if d.timeout > 0 {
		d.suspected = true
		d.timer.Reset(suspectSilence / 2)
	}
}

// expires blocks until a wait times out (true) or ctx ends (false).
func (d *watchdog) expires(ctx context.Context) bool {
	for {
		select {
		case <-d.timer.C:
		case <-ctx.Done():
			return false
		}
		d.mu.Lock()
		wait := d.waits
		timeout := d.timeout
		header := d.header
		if d.suspected {
			timeout = min(timeout, suspectSilence)
			d.suspected = false
		}
		d.mu.Unlock()
		if timeout == 0 {
			continue
		}
		alive := false
		if d.probe != nil && header != nil {
			alive = d.probe(ctx, header.MemberId, timeout/2)
		} else {
			_ = syncutil.PauseAwake(ctx, timeout/2)
		}
		if d.timedOut(wait, alive) {
			return ctx.Err() == nil
		}
	}
}

// timedOut reports whether the stream has timed out, given the result of a probe. wait is the
// value of d.waits when the probe began.
func (d *watchdog) timedOut(wait uint64, alive bool) bool {
	d.mu.Lock()
	defer d.mu.Unlock()
	if d.waits != wait { // A response has arrived during the probe.
		return false
	}
	d.timer.Reset(d.timeout / 2)
	d.busy += d.timeout / 2
	return !alive || d.busy >= d.maxBusy
}

// probeRounds is how many reads a probe spreads over its timeout.
const probeRounds = 8

// responds implements serverProbe for the stream that r has recorded. Only the stream's own
// connection counts, because several endpoints may lead to one server, as through two proxies
// of which one hangs. A proxy may also pick a server for each read, so responds repeats the
// read until the right server has answered.
func (r *route) responds(ctx context.Context, server uint64, timeout time.Duration) bool {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	defer syncutil.AfterAwake(timeout, cancel).Stop()
	var reads sync.WaitGroup
	var responded atomic.Bool
	for round := 0; round < probeRounds && ctx.Err() == nil; round++ {
		reads.Go(func() {
			if resp := r.ping(ctx); resp != nil && resp.Header.GetMemberId() == server {
				responded.Store(true)
				cancel()
			}
		})
		_ = syncutil.Pause(ctx, timeout/probeRounds)
	}
	<-ctx.Done()
	reads.Wait()
	return responded.Load()
}
