package importer

import (
	"context"
	"errors"
	"fmt"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
	"golang.org/x/sync/errgroup"

	"github.com/metaetcd/metaetcd/cmd/metaetcd/internal/cli"
	"github.com/metaetcd/metaetcd/cmd/metaetcd/internal/snapshot"
	"github.com/metaetcd/metaetcd/internal/format"
)

// errDiffers means that the members and the source have different keys.
var errDiffers = errors.New("the members differ from the source")

// sync copies the source's keys, users and leases to the members. It returns a
// revision of the source at which it has compared all keys.
func (j *job) sync(ctx context.Context) (int64, error) {
	revision, err := j.syncKeys(ctx)
	for errors.Is(err, rpctypes.ErrCompacted) {
		// The keys that were copied stay, so the next attempt is shorter.
		j.printf("the source has compacted revisions that were not copied yet: comparing everything again; if this repeats, pause its compaction")
		revision, err = j.syncKeys(ctx)
	}
	if err != nil {
		return 0, err
	}
	if _, err := j.checkReserved(ctx); err != nil {
		return 0, err
	}
	if err := j.importAuth(ctx); err != nil {
		return 0, err
	}
	n, err := j.importLeases(ctx)
	if err == nil && n > 0 {
		j.printf("%d leases imported", n)
	}
	return revision, err
}

// syncKeys copies the source's current revision, and follows it from there if
// CutOver is set.
func (j *job) syncKeys(ctx context.Context) (int64, error) {
	revision, err := j.revision(ctx)
	if err != nil {
		return 0, err
	}
	if err := j.copy(ctx, revision); err != nil || j.CutOver == nil {
		return revision, err
	}
	if !j.cutting {
		j.printf("following the source; press Enter, or send SIGUSR1, to cut over")
	}
	for {
		if revision, err = j.follow(ctx, revision); err != nil {
			return 0, err
		}
		if err = j.compare(ctx, revision); errors.Is(err, errDiffers) {
			j.printf("the source's watch has not delivered every change up to revision %d: copying the rest", revision)
			err = j.copy(ctx, revision)
		}
		if err != nil {
			return 0, err
		}
		missed, err := j.missed(ctx, revision)
		if err != nil || missed == "" {
			return revision, err
		}
		j.printf("the source is still written to (%s): waiting until it is idle", missed)
	}
}

// copy makes the members match the source at revision, and verifies that.
func (j *job) copy(ctx context.Context, revision int64) error {
	count, err := j.Source.Get(ctx, format.FirstUserKey, clientv3.WithFromKey(), clientv3.WithCountOnly(),
		clientv3.WithRev(revision))
	if err != nil {
		return fmt.Errorf("reading the source at revision %d: %w", revision, err)
	}
	j.progress = cli.NewProgress(j.Out, "keys copied", count.Count)
	err = j.target.apply(ctx, j.differences(ctx, revision))
	j.progress.Done()
	j.filling.Begun = true
	if err != nil {
		return err
	}
	if err = j.compare(ctx, revision); errors.Is(err, errDiffers) {
		return fmt.Errorf("%w: run the import again to compare every key", err)
	}
	return err
}

// compare returns errDiffers unless the members have the hash that the source
// has at revision.
func (j *job) compare(ctx context.Context, revision int64) error {
	var want, got uint32
	g, ctx := errgroup.WithContext(ctx)
	g.Go(func() (err error) {
		want, err = snapshot.Hash(ctx, j.Source, revision, j.TempDir)
		return err
	})
	g.Go(func() (err error) {
		got, err = snapshot.HashPairs(j.target.all(ctx), j.TempDir)
		return err
	})
	if err := g.Wait(); err != nil {
		return err
	}
	if want != got {
		return fmt.Errorf("%w at revision %d, with the hash %08x against %08x", errDiffers, revision, got, want)
	}
	j.printf("verified: both sides have the hash %08x at revision %d", want, revision)
	return nil
}

// revision returns the source's current revision.
func (j *job) revision(ctx context.Context) (int64, error) {
	revision, err := snapshot.CurrentRevision(ctx, j.Source)
	if err != nil {
		return 0, fmt.Errorf("the source: %w", err)
	}
	return revision, nil
}
