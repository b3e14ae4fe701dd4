package importer

import (
	"context"
	"errors"
	"fmt"
	"io"
	"time"

	"go.etcd.io/etcd/api/v3/mvccpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"

	"github.com/metaetcd/metaetcd/cmd/metaetcd/internal/cli"
)

// sync copies the sources' keys, users and leases to the members. It returns a
// position at which it has verified the keys.
func (j *job) sync(ctx context.Context) (position, error) {
	for {
		at, err := j.attempt(ctx)
		// The keys that were copied stay, so the next attempt is shorter.
		switch {
		case errors.Is(err, rpctypes.ErrCompacted):
			j.printf("the source has compacted revisions that were not copied yet: comparing everything again; if this repeats, pause its compaction")
		case j.sources.leases.isOutdated() && (err == nil || errors.Is(err, errDiffers) || errors.Is(err, errRenumbered)):
			j.printf("%v: comparing everything again", errRenumbered)
		default:
			return at, err
		}
	}
}

// attempt copies the sources' current revisions, and follows them from there if
// CutOver is set.
func (j *job) attempt(ctx context.Context) (position, error) {
	j.sources.leases.beginCopy()
	at, err := j.sources.position(ctx)
	if err != nil {
		return nil, err
	}
	read := time.Now()
	if err := j.copy(ctx, at); err != nil {
		return nil, err
	}
	if j.CutOver == nil {
		if err := j.finish(ctx); err != nil {
			return nil, err
		}
		return at, j.checkIdle(ctx, at, read)
	}
	if !j.cutting {
		j.printf("following the source; press Enter, or send SIGUSR1, to cut over")
	}
	for {
		if at, err = j.follow(ctx, at); err != nil {
			return nil, err
		}
		if err = j.compare(ctx, at); errors.Is(err, errDiffers) {
			j.printf("the source's watch has not delivered every change up to %v: copying the rest", at)
			err = j.copy(ctx, at)
		}
		if err == nil {
			err = j.finish(ctx)
		}
		if err != nil {
			return nil, err
		}
		missed, err := j.missed(ctx, at)
		if err != nil || missed == "" {
			return at, err
		}
		j.printf("the source is still written to (%s): waiting until it is idle", missed)
	}
}

// finish imports what the members need besides the keys.
func (j *job) finish(ctx context.Context) error {
	for _, s := range j.sources.list {
		if _, err := j.checkReserved(ctx, s); err != nil {
			return err
		}
	}
	if err := j.importAuth(ctx); err != nil {
		return err
	}
	n, err := j.importLeases(ctx)
	if err == nil && n > 0 {
		j.printf("%d leases imported", n)
	}
	return err
}

// copy makes the members match the sources at a position, and verifies that.
func (j *job) copy(ctx context.Context, at position) error {
	count, err := j.sources.count(ctx, at)
	if err != nil {
		return err
	}
	j.progress = cli.NewProgress(j.Out, "keys copied", count)
	j.keys = count
	changes := creations(counted(j.sources.inAnyOrder(ctx, at), j.progress))
	if j.filling.Begun {
		changes = j.target.differences(ctx, counted(j.sources.pairs(ctx, at), j.progress))
	}
	err = j.target.apply(ctx, changes)
	j.progress.Done()
	j.filling.Begun = true
	if err != nil {
		return err
	}
	if err = j.compare(ctx, at); errors.Is(err, errDiffers) {
		return fmt.Errorf("%w: run the import again to compare every key", err)
	}
	return err
}

// compare returns errDiffers unless the members match the sources at a position.
func (j *job) compare(ctx context.Context, at position) error {
	wanted := func(ctx context.Context) sortedPairs { return j.sources.pairs(ctx, at) }
	err := j.target.compare(ctx, wanted, j.Out, j.keys)
	if errors.Is(err, errDiffers) {
		return fmt.Errorf("%w at %v", err, at)
	}
	if err == nil {
		j.printf("verified: both sides have the same keys at %v", at)
	}
	return err
}

// reported shows the progress of a pass over pairs, if that takes long.
func reported(pairs sortedPairs, out io.Writer, what string, total int64) sortedPairs {
	return func(yield func(*mvccpb.KeyValue, error) bool) {
		progress := cli.NewLateProgress(out, what, total)
		defer progress.Done()
		for kv, err := range pairs {
			if !yield(kv, err) {
				return
			}
			progress.Add(1)
		}
	}
}
