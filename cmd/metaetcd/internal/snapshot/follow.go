package snapshot

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"maps"
	"path/filepath"
	"slices"
	"time"

	"go.etcd.io/etcd/api/v3/mvccpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
	"golang.org/x/sync/errgroup"

	"github.com/metaetcd/metaetcd/cmd/metaetcd/internal/auth/authstate"
	"github.com/metaetcd/metaetcd/cmd/metaetcd/internal/cli"
	"github.com/metaetcd/metaetcd/cmd/metaetcd/internal/cutover"
	"github.com/metaetcd/metaetcd/internal/format"
	"github.com/metaetcd/metaetcd/internal/service"
	"github.com/metaetcd/metaetcd/internal/syncutil"
)

// Followed is a meta cluster that Follow can follow.
type Followed interface {
	Cluster
	service.Holder
	Health(ctx context.Context) error
}

// FollowConfig configures Follow. All fields are required.
type FollowConfig struct {
	From    Followed
	Users   AuthStore
	Path    string          // temporary files go in the same directory
	CutOver <-chan struct{} // closed when the operator cuts over
	Timeout time.Duration   // after which a silent meta cluster is reported, and asked again
	Out     io.Writer
}

const (
	idleTime     = time.Second // without a write, after which the writers count as stopped
	syncInterval = time.Second
	retryPause   = 500 * time.Millisecond
	// maxIncomplete is how often a watch may prove incomplete before Follow gives up.
	maxIncomplete = 5
	// maxStalls is how many timeouts a watch may stand still while all clusters are healthy.
	// It may need the history of a member that was removed.
	maxStalls = 3
)

// errStalled reports a watch that makes no progress.
var errStalled = errors.New("the watch does not reach the current revision")

// Follow saves a snapshot, keeps it current until the operator has cut over and the writers
// have stopped, and then moves it to cfg.Path. It waits out outages, and starts over if its
// watch cannot continue. It fails if a member is damaged, or if a client writes while the
// file is being completed.
//
// The package comment describes the steps, and how a lost event is noticed.
func Follow(ctx context.Context, cfg FollowConfig) error {
	for incomplete := 0; ; {
		err := (&follower{FollowConfig: cfg}).run(ctx)
		if errors.Is(err, errIncomplete) {
			incomplete++
		} else if !errors.Is(err, rpctypes.ErrCompacted) && !errors.Is(err, errStalled) {
			return err
		}
		if incomplete == maxIncomplete {
			return fmt.Errorf("gave up after %d attempts, and saved no snapshot: %w", incomplete, err)
		}
		fmt.Fprintf(cfg.Out, "reading all keys again, so do not cut over yet: %v\n", err)
	}
}

// follower is one attempt of Follow, with one watch and one file.
type follower struct {
	FollowConfig
	mirror      *mirror
	metaCluster uint64
}

func (f *follower) run(ctx context.Context) error {
	// A watch has no timeout, so a read must first find out whether the clusters respond.
	if _, err := f.currentRevision(ctx); err != nil {
		return err
	}
	watching, stop := context.WithCancel(ctx)
	defer stop()
	g, watching := errgroup.WithContext(watching)
	watch := f.From.Watch(watching, format.FirstUserKey, clientv3.WithFromKey(), clientv3.WithCreatedNotify())
	created, open := <-watch
	err := watchError(watching, created, open)
	if err != nil {
		return err
	}
	f.metaCluster = created.Header.ClusterId
	if f.mirror, err = newMirror(filepath.Dir(f.Path), created.Header.Revision); err != nil {
		return err
	}
	g.Go(func() error { return f.receive(watching, watch) })
	var sum []byte // is set only if the file is complete
	g.Go(func() (err error) {
		if sum, err = f.complete(watching, created.Header.Revision); err == nil {
			stop()
		}
		return err
	})
	if err := g.Wait(); sum == nil {
		f.mirror.discard()
		return err
	}
	return f.mirror.snap.publish(sum, f.Path, f.Out)
}

// receive passes the watch to the mirror until either fails.
func (f *follower) receive(ctx context.Context, watch clientv3.WatchChan) error {
	for {
		resp, open := <-watch
		if err := watchError(ctx, resp, open); err != nil {
			return err
		}
		if err := f.mirror.receive(resp); err != nil {
			return err
		}
	}
}

// complete fills the file, given a watch of the revisions after start, and returns its
// checksum. The file gets the checksum last, so no tool accepts the file of a killed process.
func (f *follower) complete(ctx context.Context, start int64) ([]byte, error) {
	if err := f.load(ctx, start); err != nil {
		return nil, err
	}
	if err := f.awaitCutOver(ctx); err != nil {
		return nil, err
	}
	saved, err := f.awaitIdle(ctx)
	if err != nil {
		return nil, err
	}
	c := contents{metaCluster: f.metaCluster, auth: saved.auth}
	for _, id := range slices.Sorted(maps.Keys(saved.ttls)) {
		c.leases = append(c.leases, Lease{ID: id, TTL: saved.ttls[id]})
	}
	if err := f.mirror.seal(c); err != nil {
		return nil, err
	}
	sum, err := f.mirror.snap.checksum(ctx, f.Out)
	if err != nil {
		return nil, err
	}
	if err := f.mirror.snap.file.Sync(); err != nil {
		return nil, err
	}
	if err := f.checkNothingMissed(ctx, saved); err != nil {
		return nil, err
	}
	return sum, nil
}

// load adds the keys that have not changed since start.
func (f *follower) load(ctx context.Context, start int64) error {
	dir := filepath.Dir(f.Path)
	sorted := newByRevision(dir)
	defer func() { sorted.close() }()
	var keys int64
	var diskErr error
	err := f.retry(ctx, func() error {
		sorted.close()
		sorted = newByRevision(dir)
		keys = 0
		err := scanMembers(ctx, f.From, 0, f.Out, func(kv *mvccpb.KeyValue) error {
			if kv.ModRevision <= start {
				keys++
				diskErr = sorted.add(kv)
			}
			return diskErr
		})
		if diskErr != nil {
			return nil //nolint:nilerr // a retry would not help, and the caller returns diskErr
		}
		return err
	})
	if err := cmp.Or(diskErr, err); err != nil {
		return err
	}
	end, err := f.currentRevision(ctx)
	if err != nil {
		return err
	}
	progress := cli.NewProgress(f.Out, "keys written", keys)
	defer progress.Done()
	err = sorted.each(func(revision, pair []byte) error {
		progress.Add(1)
		return cmp.Or(f.mirror.load(revision, pair), ctx.Err())
	})
	f.mirror.loaded(end)
	return err
}

// awaitCutOver tells the operator once the file is current, and keeps it on disk.
func (f *follower) awaitCutOver(ctx context.Context) error {
	if err := f.mirror.sync(); err != nil {
		return err
	}
	if err := f.readLongExpiries(ctx); err != nil {
		return err
	}
	if err := f.verify(ctx); err != nil {
		return err
	}
	fmt.Fprintln(f.Out, cutover.ReadyMessage)
	expiries := time.NewTicker(expiryInterval)
	defer expiries.Stop()
	progress := cli.NewProgress(f.Out, "changes followed", 0)
	defer progress.Done()
	for {
		f.mirror.takeChanges() // so that they do not accumulate
		progress.Set(f.mirror.state().events)
		select {
		case <-f.CutOver:
			return nil
		case <-ctx.Done():
			return ctx.Err()
		case <-expiries.C:
			if err := f.readLongExpiries(ctx); err != nil {
				return err
			}
		case <-time.After(syncInterval):
		}
		if _, err := f.catchUp(ctx); err != nil { // which reports an outage
			return err
		}
		if err := f.mirror.sync(); err != nil {
			return err
		}
	}
}

// awaitIdle waits until no client has written for idleTime, and returns the leases and
// users. Any later write stays in the mirror's changes.
func (f *follower) awaitIdle(ctx context.Context) (unwatched, error) {
	fmt.Fprintln(f.Out, cutover.CuttingMessage)
	for quietSince := time.Now(); ; {
		f.mirror.takeChanges()
		if err := f.mirror.sync(); err != nil {
			return unwatched{}, err
		}
		if _, err := f.readExpiries(ctx, 0); err != nil {
			return unwatched{}, err
		}
		if err := syncutil.Pause(ctx, idleTime-time.Since(quietSince)); err != nil {
			return unwatched{}, err
		}
		if written := f.mirror.state().writtenAt; !written.IsZero() {
			quietSince = written
			continue
		}
		if err := f.verify(ctx); err != nil {
			return unwatched{}, err
		}
		changed := f.mirror.takeChanges()
		now, err := f.readUnwatched(ctx)
		if err != nil || changed.clientWrite(now.ttls) == nil {
			return now, err
		}
		quietSince = time.Now()
	}
}

// checkNothingMissed fails if a client has changed anything since awaitIdle returned saved.
func (f *follower) checkNothingMissed(ctx context.Context, saved unwatched) error {
	current, err := f.catchUp(ctx)
	if err != nil {
		return err
	}
	changed := f.mirror.takeChanges()
	now, err := f.readUnwatched(ctx)
	if err != nil {
		return err
	}
	missed := now.changeSince(saved)
	if e := changed.clientWrite(now.ttls); e != nil {
		missed = describe(e)
	} else if current > f.mirror.snap.Revision {
		missed = fmt.Sprintf("its revision has risen to %d", current)
	}
	if missed == "" {
		return nil
	}
	return fmt.Errorf("the meta cluster has changed since the cutover, so no snapshot was saved: %s. "+
		"Keep the clients on the meta cluster, run the command again, and stop all writers at the cutover", missed)
}

// unwatched is the part of a meta cluster that no watch shows.
type unwatched struct {
	ttls map[int64]int64  // of the live leases, by ID
	auth *authstate.State // may be nil
}

// changeSince describes what a client has changed, or returns "". Leases may have ended.
func (u unwatched) changeSince(old unwatched) string {
	for id, ttl := range u.ttls {
		if old.ttls[id] != ttl {
			return fmt.Sprintf("lease %x was granted", id)
		}
	}
	before := cmp.Or(old.auth, &authstate.State{})
	after := cmp.Or(u.auth, &authstate.State{})
	if after.Revision != before.Revision || after.Enabled != before.Enabled {
		return "its users or roles were changed"
	}
	return ""
}
