package reshard

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"golang.org/x/sync/errgroup"

	"github.com/metaetcd/metaetcd/internal/admin/bulk"
	"github.com/metaetcd/metaetcd/internal/etcd/request"
	"github.com/metaetcd/metaetcd/internal/format"
	"github.com/metaetcd/metaetcd/internal/syncutil"
)

const (
	// readyPollInterval is how often the mover asks whether all processes have
	// reached the new members.
	readyPollInterval = 100 * time.Millisecond
	// catchUpTrips is the number of round trips of catchUp, if the changes fit into
	// one transaction for each target: to read the sources' revisions, to read both
	// sides, to copy the keys, and to write the records.
	catchUpTrips = 4
)

// keepUp copies what is known to have changed, if the sources are followed. It
// then stores the progress, for operators.
func (mv *move) keepUp(ctx context.Context) error {
	if mv.follower == nil {
		return nil
	}
	if err := mv.copyChanges(ctx, nil); err != nil {
		return err
	}
	mv.targets[0].note(mv.progress.add(0))
	return mv.targets[0].persist(ctx)
}

// awaitProcesses waits until all processes have reached the new members.
func (mv *move) awaitProcesses(ctx context.Context) error {
	for {
		unready, err := syncutil.Retry(ctx, bulk.Persist, func(ctx context.Context) ([]string, error) {
			return mv.Host.Unready(ctx, mv.view.Version())
		})
		if err != nil {
			return err
		}
		mv.progress.waitFor(unready)
		if len(unready) == 0 {
			return nil
		}
		if err = mv.copyChanges(ctx, nil); err == nil {
			err = syncutil.Pause(ctx, readyPollInterval)
		}
		if err != nil {
			return fmt.Errorf("metaetcd: the switch waits for %s: %w", strings.Join(unready, "; "), err)
		}
	}
}

// catchUp copies everything that has changed before the call. In the freeze of
// the given epoch, that makes the targets complete. With 0, it is a rehearsal.
func (mv *move) catchUp(ctx context.Context, epoch int64) error {
	for _, w := range mv.targets {
		w.freeze = epoch
	}
	defer func() {
		for _, w := range mv.targets {
			w.freeze = 0
		}
	}()
	revs, err := revisions(ctx, mv.sources)
	if err != nil {
		return err
	}
	return mv.copyChanges(ctx, revs)
}

// copyChanges copies what has changed up to the sources' revisions, and seals the
// targets. Without revisions, it only copies what is known to have changed.
func (mv *move) copyChanges(ctx context.Context, revs []int64) error {
	for {
		c, complete, err := mv.follower.take(ctx, revs)
		if err != nil {
			return err
		}
		if err := mv.copy(ctx, c, complete && revs != nil); err != nil {
			mv.follower.putBack(c)
			return err
		}
		if complete {
			return nil
		}
	}
}

// copy copies changed keys, and meanwhile reads the records that go with them. If
// seal is set, it also copies the users and roles, and writes to every target. The
// success of those writes proves that no other mover has written there.
func (mv *move) copy(ctx context.Context, c changes, seal bool) error {
	if err := mv.ready(ctx); err != nil {
		return err
	}
	var leases, auth map[string][]*pb.RequestOp
	// A seal follows a copy of the backlog, and its round trips make up the pause.
	if seal || len(c.large) <= unknownAtOnce {
		c.keys = slices.Concat(c.keys, c.large)
		c.large = nil
	}
	g, reading := errgroup.WithContext(ctx)
	g.Go(func() error {
		all := func(route) bool { return true }
		if err := mv.equalizeAll(reading, mv.routes.group(c.large, all), unpaced); err != nil {
			return err
		}
		return mv.equalizeAll(reading, mv.routes.group(c.keys, all), small)
	})
	g.Go(func() (err error) {
		leases, err = mv.leaseEdits(reading, c.leases)
		return err
	})
	if seal {
		g.Go(func() (err error) {
			auth, err = mv.authEdits(reading)
			return err
		})
	}
	if err := g.Wait(); err != nil {
		return err
	}
	return mv.eachTarget(ctx, func(ctx context.Context, w *writer) error {
		last := auth[w.Name]
		if seal && w.freeze != 0 && w.joining() {
			last = append(last, request.Put(&pb.PutRequest{
				Key:   []byte(format.KeyFence),
				Value: format.Pair(w.freeze, 0),
			}))
		}
		if seal && len(leases[w.Name])+len(last) == 0 {
			return w.persist(ctx)
		}
		return w.persistAll(ctx, leases[w.Name], last...)
	})
}
