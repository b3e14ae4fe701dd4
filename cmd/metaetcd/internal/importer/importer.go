// Package importer makes an empty meta cluster what an etcd is: every key keeps its revisions, its version and its lease, and the clock goes on
// above the source's revision.
//
// The members are filled while they are no meta cluster yet (internal/topology.Filling), so that the importer is the only one who writes there.
// Whatever interrupts it, the next call with the same source compares what is there with the source, and goes on.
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

// Config says what is imported, and to where.
type Config struct {
	Source *clientv3.Client
	Name   string          // of the source: an import goes on only with the same
	Target metaetcd.Config // of the meta cluster that comes to be

	// CutOver makes the importer follow the source until it is readable. nil: what the source has at one revision is copied.
	CutOver <-chan struct{}

	// Bump is how many revisions are left out behind the source's: clients that know later ones than a backup has never see them go back. An
	// import that follows has to go on with the same.
	Bump int64

	DryRun  bool
	Out     io.Writer // is told what happens
	TempDir string    // for what does not fit into memory; empty: the system's

	Timeout time.Duration // that the target's clusters may take to answer at the beginning; 0: none
}

// job is one import.
type job struct {
	Config
	source   *clientv3.Client
	filling  *topology.Filling
	target   *target
	progress *cli.Progress
}

func (j *job) say(format string, args ...any) { fmt.Fprintf(j.Out, format+"\n", args...) }

// Run imports. When it returns without an error, there is a meta cluster that stands at the revision behind the source's, with the same keys.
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
		if err := j.nothingMissed(ctx, begin); err != nil {
			return err
		}
	}
	if j.filling.Done {
		j.say("the import from %s is complete already", cfg.Name)
		return nil
	}
	if begin == 0 {
		if revision, err = j.bring(ctx, revision); err != nil {
			return err
		}
		begin = revision + 1 + j.Bump
	}
	if err := j.filling.Complete(ctx, begin); err != nil {
		return err
	}
	return j.open(ctx, begin)
}

// survey says what there is at the source, and refuses what a meta cluster cannot have.
func (j *job) survey(ctx context.Context) (revision int64, err error) {
	count, err := j.source.Get(ctx, "\x00", clientv3.WithFromKey(), clientv3.WithCountOnly())
	if err != nil {
		return 0, fmt.Errorf("the source does not answer: %w", err)
	}
	if err := j.refuseReserved(ctx); err != nil {
		return 0, err
	}
	leases, err := j.source.Leases(ctx)
	if err != nil {
		return 0, fmt.Errorf("listing the source's leases: %w", err)
	}
	j.say("source: %s, %d keys and %d leases at revision %d", j.Name, count.Count, len(leases.Leases), count.Header.Revision)
	return count.Header.Revision, nil
}

func (j *job) refuseReserved(ctx context.Context) error {
	reserved, err := j.source.Get(ctx, "\x00", clientv3.WithRange(format.FirstUserKey), clientv3.WithLimit(1), clientv3.WithKeysOnly())
	if err != nil {
		return fmt.Errorf("the source does not answer: %w", err)
	}
	if len(reserved.Kvs) > 0 {
		return fmt.Errorf("the source has the key %q: keys that begin with byte 0 are reserved in a meta cluster; delete it there", reserved.Kvs[0].Key)
	}
	return nil
}

// claim makes the members this import's, or only looks whether they can be.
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
	fill := topology.Fill
	if j.DryRun {
		fill = topology.CanFill
	}
	if j.filling, err = fill(ctx, wire.KV(cfg.Coordinator), members, spec, j.Name); err != nil {
		return err
	}
	j.target = &target{filling: j.filling, renewed: make([]int64, len(j.filling.Names))}
	for _, name := range j.filling.Names {
		j.target.clients = append(j.target.clients, clients[name])
		j.target.members = append(j.target.members, wire.KV(clients[name]))
	}
	how := "is going to be filled"
	switch {
	case j.filling.Done:
		how = "is complete"
	case j.filling.Begun:
		how = "has begun to be filled, which goes on"
	}
	j.say("target: the meta cluster of %v %s", j.filling.Names, how)
	return nil
}

// bring makes the members as the source is, and returns the revision at which they are.
func (j *job) bring(ctx context.Context, revision int64) (int64, error) {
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
		j.say("following the source; press Enter, or send SIGUSR1, to cut over")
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
		j.say("%v: comparing everything again", err)
		if revision, err = revisionOf(ctx, j.source); err != nil {
			return 0, err
		}
	}
	if err := j.refuseReserved(ctx); err != nil {
		return 0, err
	}
	n, err := j.bringLeases(ctx)
	if err == nil && n > 0 {
		j.say("%d leases brought", n)
	}
	return revision, err
}

// copy makes the members as the source was at a revision.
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

// compare demands that both sides have the same hash.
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
		return fmt.Errorf("the members have the hash %08x, and the source %08x at revision %d: call the import again, which compares every key", got, want, revision)
	}
	j.say("verified: both sides have the hash %08x at revision %d", want, revision)
	return nil
}

// open begins the meta cluster's first epoch. What was followed is compared now, when clients can use it already.
func (j *job) open(ctx context.Context, begin int64) (err error) {
	client, err := metaetcd.New(ctx, j.Target)
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, client.Close()) }()
	if err := j.nothingMissed(ctx, begin); err != nil { // it may have taken long: Complete waits for clusters that are away
		return err
	}
	j.say("the meta cluster stands at revision %d: clients can go over to it", begin)
	if j.CutOver == nil { // nothing has changed since it was compared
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
