package importer

import (
	"context"
	"errors"
	"fmt"
	"io"
	"time"

	"go.etcd.io/etcd/api/v3/mvccpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"golang.org/x/sync/errgroup"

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
	if j.CutOver != nil {
		return j.followToCutOver(ctx, at)
	}
	if err := j.finish(ctx); err != nil {
		return nil, err
	}
	return at, j.checkIdle(ctx, at, read)
}

// followToCutOver follows the sources from a position at which all keys were compared.
// It returns a position that the members match, and after which no client has written.
func (j *job) followToCutOver(ctx context.Context, at position) (_ position, err error) {
	for {
		var doubt string
		if at, doubt, err = j.follow(ctx, at); err != nil {
			return nil, err
		}
		if doubt == "" {
			j.printf("verified: the members have the changes of every revision, and as many keys as the source, at %v", at)
		} else if err := j.resolve(ctx, at, doubt); err != nil {
			return nil, err
		}
		if !j.cutting {
			continue
		}
		if err := j.finish(ctx); err != nil {
			return nil, err
		}
		missed, err := j.missed(ctx, at)
		if err != nil || missed == "" {
			return at, err
		}
		j.printf("the source is still written to (%s): waiting until it is idle", missed)
	}
}

// resolve compares all keys because of a doubt, and copies those that differ.
func (j *job) resolve(ctx context.Context, at position, doubt string) error {
	j.printf("%s: comparing all keys", doubt)
	err := j.compare(ctx, at)
	if errors.Is(err, errDiffers) {
		j.printf("the source's watch has not delivered every change up to %v: copying the rest", at)
		return j.copy(ctx, at)
	}
	if err == nil && !j.cutting {
		j.skipsRevisions = true
		j.printf("no change was missing, so the source may skip revisions, as a meta cluster does: " +
			"if it skips another, the cutover will compare all keys, and take as long as this comparison")
	}
	return err
}

// importRecords gives the members the sources' current users, roles and leases.
func (j *job) importRecords(ctx context.Context) error {
	for _, s := range j.sources.list {
		if _, err := j.checkReserved(ctx, s); err != nil {
			return err
		}
	}
	if err := j.importAuth(ctx); err != nil {
		return err
	}
	return j.importLeaseRecords(ctx)
}

// finish imports everything but the keys.
func (j *job) finish(ctx context.Context) error {
	if err := j.importRecords(ctx); err != nil {
		return err
	}
	return j.startLeases(ctx)
}

// copy makes the members match the sources at a position, and verifies that.
func (j *job) copy(ctx context.Context, at position) error {
	count, err := j.sources.count(ctx, at)
	if err != nil {
		return err
	}
	j.keys = max(count-j.omitted, 0)
	progress := cli.NewProgress(j.Out, "keys copied", j.keys)
	changes := creations(counted(j.sources.inAnyOrder(ctx, at), progress))
	if j.filling.Begun {
		changes = j.target.differences(ctx, counted(j.sources.pairs(ctx, at), progress))
	}
	err = j.target.apply(ctx, changes)
	progress.Done()
	j.filling.Begun = true
	if err != nil {
		return err
	}
	if err = j.compare(ctx, at); errors.Is(err, errDiffers) {
		return fmt.Errorf("%w: run the import again to compare every key", err)
	}
	return err
}

// compare returns errDiffers unless the members match the sources at a position. If
// they do, it takes the counts that a follower continues from there.
func (j *job) compare(ctx context.Context, at position) error {
	began := time.Now()
	wanted := func(ctx context.Context) sortedPairs { return j.sources.pairs(ctx, at) }
	err := j.target.compare(ctx, wanted, j.Out, j.keys)
	if errors.Is(err, errDiffers) {
		return fmt.Errorf("%w at %v", err, at)
	}
	if err != nil {
		return err
	}
	j.comparisonTime = time.Since(began)
	j.printf("verified: both sides have the same keys at %v", at)
	j.leases.forgetTTLs()
	if j.leases.attached, err = j.target.attached(ctx); err != nil || j.CutOver == nil {
		return err
	}
	j.omitted, err = j.countOmitted(ctx, at)
	return err
}

// countOmitted returns how many more keys the sources have at a position than the members.
func (j *job) countOmitted(ctx context.Context, at position) (int64, error) {
	var theirs, ours int64
	g, ctx := errgroup.WithContext(ctx)
	g.Go(func() (err error) {
		theirs, err = j.sources.count(ctx, at)
		return err
	})
	g.Go(func() (err error) {
		ours, err = j.target.count(ctx)
		return err
	})
	err := g.Wait()
	return theirs - ours, err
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
