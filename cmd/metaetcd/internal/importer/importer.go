// Package importer copies an etcd into a new meta cluster. Every key keeps its
// revisions, version and lease, and the clock continues above the source's
// revision.
//
// The importer fills the members before they become a meta cluster (see
// topology.Import), so it is their only writer. After an interruption, the
// next run with the same source compares the members with the source and
// resumes.
package importer

import (
	"context"
	"errors"
	"fmt"
	"io"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/metaetcd/metaetcd"
	"github.com/metaetcd/metaetcd/cmd/metaetcd/internal/cli"
	"github.com/metaetcd/metaetcd/cmd/metaetcd/internal/snapshot"
	"github.com/metaetcd/metaetcd/internal/cluster/topology"
	"github.com/metaetcd/metaetcd/internal/cluster/wire"
	"github.com/metaetcd/metaetcd/internal/format"
	"github.com/metaetcd/metaetcd/internal/keyspace"
)

// Config configures an import.
type Config struct {
	Source *clientv3.Client
	Name   string          // identifies the source; must match to resume
	Target metaetcd.Config // the meta cluster to create

	// CutOver, if not nil, makes the importer follow the source until the
	// channel is readable. Otherwise the importer copies a single revision.
	CutOver <-chan struct{}

	// Bump is the number of revisions to skip after the source's, so that
	// clients that have seen later revisions than a backup never see them go
	// back. An import that follows must resume with the same value.
	Bump int64

	DryRun  bool
	Out     io.Writer // receives progress messages
	TempDir string    // for temporary files; empty means the system default

	Timeout time.Duration // for the first responses of the target's clusters; 0 means none
}

// job holds the state of one import.
type job struct {
	Config
	source   *clientv3.Client
	filling  *topology.Import
	target   *target
	progress *cli.Progress
}

func (j *job) printf(format string, args ...any) { fmt.Fprintf(j.Out, format+"\n", args...) }

// Run imports the source. On success, the meta cluster has the same keys, and
// its revision is the source's plus 1 plus Bump.
func Run(ctx context.Context, cfg Config) error {
	j := &job{Config: cfg, source: cfg.Source}
	revision, err := j.survey(ctx)
	if err != nil {
		return err
	}
	if err := j.claim(ctx); err != nil || cfg.DryRun {
		return err
	}
	begin := j.filling.Sealed
	if begin != 0 {
		if err := j.checkNothingMissed(ctx, begin); err != nil {
			return err
		}
	}
	if j.filling.Done {
		j.printf("the import from %s is already complete", cfg.Name)
		return nil
	}
	if begin == 0 {
		if revision, err = j.sync(ctx, revision); err != nil {
			return err
		}
		begin = revision + 1 + j.Bump
	}
	if err := j.filling.Complete(ctx, begin); err != nil {
		return err
	}
	return j.open(ctx, begin)
}

// survey prints the size of the source and rejects reserved keys.
func (j *job) survey(ctx context.Context) (revision int64, err error) {
	count, err := j.source.Get(ctx, "\x00", clientv3.WithFromKey(), clientv3.WithCountOnly())
	if err != nil {
		return 0, fmt.Errorf("the source does not respond: %w", err)
	}
	if err := j.rejectReserved(ctx); err != nil {
		return 0, err
	}
	leases, err := j.source.Leases(ctx)
	if err != nil {
		return 0, fmt.Errorf("listing the source's leases: %w", err)
	}
	j.printf("source: %s, %d keys and %d leases at revision %d", j.Name, count.Count, len(leases.Leases), count.Header.Revision)
	return count.Header.Revision, nil
}

func (j *job) rejectReserved(ctx context.Context) error {
	reserved, err := j.source.Get(ctx, "\x00", clientv3.WithRange(format.FirstUserKey), clientv3.WithLimit(1), clientv3.WithKeysOnly())
	if err != nil {
		return fmt.Errorf("the source does not respond: %w", err)
	}
	if len(reserved.Kvs) > 0 {
		return fmt.Errorf("the source has the key %q: keys that begin with byte 0 are reserved in a meta cluster; delete it there", reserved.Kvs[0].Key)
	}
	return nil
}

// claim reserves the members for this import. In a dry run, it only checks that
// it could.
func (j *job) claim(ctx context.Context) (err error) {
	if j.Timeout > 0 {
		var cancel context.CancelFunc
		ctx, cancel = context.WithTimeout(ctx, j.Timeout)
		defer cancel()
	}
	cfg := j.Target
	spec := topology.Spec{
		Slots: cfg.Sharding.Slots, Policy: keyspace.Policy{Segments: cfg.Sharding.Segments, Separator: cfg.Sharding.Separator},
		MaxTxnOps: cfg.MemberTxnOps, CoordinatorVersion: wire.Version(cfg.Coordinator),
	}
	clients := map[string]*clientv3.Client{}
	var members []topology.Member
	for _, m := range cfg.Members {
		members = append(members, topology.Member{Name: m.Name, KV: wire.KV(m.Client), Version: wire.Version(m.Client)})
		clients[m.Name] = m.Client
	}
	fill := topology.BeginImport
	if j.DryRun {
		fill = topology.CheckImport
	}
	if j.filling, err = fill(ctx, wire.KV(cfg.Coordinator), members, spec, j.Name); err != nil {
		return err
	}
	j.target = &target{filling: j.filling, renewed: make([]int64, len(j.filling.Names))}
	for _, name := range j.filling.Names {
		j.target.clients = append(j.target.clients, clients[name])
		j.target.members = append(j.target.members, wire.KV(clients[name]))
	}
	how := "will be filled"
	switch {
	case j.filling.Done:
		how = "is complete"
	case j.filling.Begun:
		how = "is partly filled; resuming"
	}
	j.printf("target: the meta cluster of %v %s", j.filling.Names, how)
	return nil
}

// sync copies the source to the members, and returns the revision that they
// match.
func (j *job) sync(ctx context.Context, revision int64) (int64, error) {
	for {
		if err := j.copy(ctx, revision); err != nil {
			return 0, err
		}
		if err := j.compare(ctx, revision); err != nil {
			return 0, err
		}
		if j.CutOver == nil {
			break
		}
		j.printf("following the source; press Enter, or send SIGUSR1, to cut over")
		j.progress = cli.NewProgress(j.Out, "changes followed", 0)
		at, err := j.follow(ctx, revision)
		j.progress.Done()
		if err == nil {
			revision = at
			break
		}
		if !errors.Is(err, errBehind) {
			return 0, err
		}
		j.printf("%v: comparing everything again", err)
		if revision, err = revisionOf(ctx, j.source); err != nil {
			return 0, err
		}
	}
	if err := j.rejectReserved(ctx); err != nil {
		return 0, err
	}
	n, err := j.importLeases(ctx)
	if err == nil && n > 0 {
		j.printf("%d leases imported", n)
	}
	return revision, err
}

// copy makes the members match the source at revision.
func (j *job) copy(ctx context.Context, revision int64) error {
	count, err := j.source.Get(ctx, format.FirstUserKey, clientv3.WithFromKey(), clientv3.WithCountOnly(), clientv3.WithRev(revision))
	if err != nil {
		return fmt.Errorf("reading the source at revision %d: %w", revision, err)
	}
	j.progress = cli.NewProgress(j.Out, "keys copied", count.Count)
	defer j.progress.Done()
	err = j.target.apply(ctx, j.differences(ctx, revision))
	j.filling.Begun = true
	return err
}

// compare checks that the source and the members have the same hash.
func (j *job) compare(ctx context.Context, revision int64) error {
	want, err := snapshot.Hash(ctx, j.source, revision, j.TempDir)
	if err != nil {
		return err
	}
	got, err := snapshot.HashPairs(j.target.all(ctx), j.TempDir)
	if err != nil {
		return err
	}
	return j.same(want, got, revision)
}

func (j *job) same(want, got uint32, revision int64) error {
	if want != got {
		return fmt.Errorf("the members have the hash %08x, and the source %08x at revision %d: run the import again to compare every key", got, want, revision)
	}
	j.printf("verified: both sides have the hash %08x at revision %d", want, revision)
	return nil
}

// open starts the meta cluster's first epoch. It verifies followed changes only
// afterwards, so that clients need not wait for that.
func (j *job) open(ctx context.Context, begin int64) (err error) {
	client, err := metaetcd.New(ctx, j.Target)
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, client.Close()) }()
	if err := j.checkNothingMissed(ctx, begin); err != nil {
		// Complete may have waited long for an unavailable cluster
		return err
	}
	j.printf("the meta cluster is at revision %d: clients can switch to it", begin)
	if j.CutOver == nil { // nothing has changed since compare
		return nil
	}
	revision := j.cutAt(begin)
	want, err := snapshot.Hash(ctx, j.source, revision, j.TempDir)
	if err != nil {
		return err
	}
	got, err := snapshot.Hash(ctx, client, begin, j.TempDir)
	if err != nil {
		return err
	}
	if want != got {
		return fmt.Errorf("the meta cluster has the hash %08x at revision %d, and the source %08x: do not use it; wipe it and import again", got, begin, want)
	}
	return j.same(want, got, revision)
}
