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

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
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
	Source snapshot.Source // a *clientv3.Client if CutOver is set
	Name   string          // identifies the source; must match to resume
	Target metaetcd.Config // the meta cluster to create

	// CutOver, if not nil, makes the importer follow the source until the
	// channel is readable. Otherwise the importer copies a single revision.
	CutOver <-chan struct{}

	// Bump is the number of revisions to skip after the source's, so that
	// clients that have seen later revisions than a backup never see them go
	// back. An import that follows must resume with the same value.
	Bump int64

	// SkipReserved omits keys that begin with byte 0. Otherwise they fail the
	// import.
	SkipReserved bool

	// SkipPasswords imports the users of a running etcd without their passwords.
	// Otherwise they fail the import.
	SkipPasswords bool
	// SkipAuth omits all users and roles, and leaves authentication disabled.
	SkipAuth bool

	DryRun  bool
	Out     io.Writer // receives progress messages
	TempDir string    // for temporary files; empty means the system default

	Timeout time.Duration // for the first responses of the target's clusters; 0 means none
}

// job holds the state of one import.
type job struct {
	Config
	etcd     *clientv3.Client // Source, if it can be watched
	filling  *topology.Import
	target   *target
	progress *cli.Progress
	cutting  bool // the user has asked to cut over

	authEnabled bool // the meta cluster is to begin with authentication enabled
}

func (j *job) printf(format string, args ...any) { fmt.Fprintf(j.Out, format+"\n", args...) }

// Run imports the source. On success, the meta cluster has the same keys, and
// its revision is the source's plus 1 plus Bump. No process can open the meta
// cluster before the members have been compared with the source.
// If ctx ends, the error wraps the context's.
func Run(ctx context.Context, cfg Config) error {
	err := runJob(ctx, cfg)
	if err != nil && ctx.Err() != nil && !errors.Is(err, ctx.Err()) { // gRPC's errors do not wrap it
		return fmt.Errorf("%w: %w", ctx.Err(), err)
	}
	return err
}

func runJob(ctx context.Context, cfg Config) error {
	j := &job{Config: cfg}
	if j.etcd, _ = cfg.Source.(*clientv3.Client); j.etcd == nil && cfg.CutOver != nil {
		return errors.New("only a running etcd can be followed")
	}
	if err := j.survey(ctx); err != nil {
		return err
	}
	if err := j.surveyAuth(ctx); err != nil {
		return err
	}
	if err := j.prepare(ctx, topology.CheckImport); err != nil {
		return err
	}
	if !j.filling.Done && j.filling.Sealed == 0 {
		if err := j.target.checkSizes(ctx, snapshot.Pairs(ctx, j.Source, 0), j.Timeout); err != nil {
			return err
		}
	}
	if !cfg.DryRun {
		if err := j.prepare(ctx, topology.BeginImport); err != nil {
			return err
		}
	}
	if j.describeTarget(); cfg.DryRun {
		return nil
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
		revision, err := j.sync(ctx)
		if err != nil {
			return err
		}
		begin = revision + 1 + j.Bump
	} else if j.CutOver != nil {
		// The earlier run may be of a version that cut over before it compared.
		if err := j.compare(ctx, j.cutAt(begin)); err != nil {
			return fmt.Errorf("checking the interrupted cutover: %w; wipe the members and the coordinator, and import again", err)
		}
	}
	if err := j.filling.Complete(ctx, begin); err != nil {
		return err
	}
	return j.open(ctx, begin)
}

// survey prints the size of the source and rejects reserved keys.
func (j *job) survey(ctx context.Context) error {
	count, err := j.Source.Get(ctx, "\x00", clientv3.WithFromKey(), clientv3.WithCountOnly())
	if err != nil {
		return fmt.Errorf("the source does not respond: %w", err)
	}
	leases, err := j.Source.Leases(ctx)
	if err != nil {
		return fmt.Errorf("listing the source's leases: %w", err)
	}
	j.printf("source: %s, %d keys and %d leases at revision %d",
		j.Name, count.Count, len(leases.Leases), count.Header.Revision)
	// a range, because `metaetcd serve` rejects a request for one reserved key
	member, err := j.Source.Get(ctx, format.KeyTopology, clientv3.WithPrefix(), clientv3.WithCountOnly())
	if err != nil {
		return fmt.Errorf("the source does not respond: %w", err)
	}
	if member.Count > 0 {
		return errors.New("the source is one member of a meta cluster: import from `metaetcd serve`, or from a file of `metaetcd snapshot save`")
	}
	skipped, err := j.checkReserved(ctx)
	if skipped > 0 {
		j.printf("skipping %d keys that begin with byte 0", skipped)
	}
	return err
}

// checkReserved fails if the source has keys that a meta cluster cannot hold.
// With SkipReserved, it returns their number instead.
func (j *job) checkReserved(ctx context.Context) (skipped int64, err error) {
	reserved, err := j.Source.Get(ctx, "\x00", clientv3.WithRange(format.FirstUserKey), clientv3.WithLimit(1),
		clientv3.WithKeysOnly())
	if err != nil {
		return 0, fmt.Errorf("the source does not respond: %w", err)
	}
	if len(reserved.Kvs) > 0 && !j.SkipReserved {
		return 0, fmt.Errorf("the source has the key %.200q: keys that begin with byte 0 are reserved in a meta cluster; "+
			"delete them there, or omit them with --skip-reserved-keys", reserved.Kvs[0].Key)
	}
	return reserved.Count, nil
}

// opener is topology.BeginImport, which reserves the members for an import, or
// topology.CheckImport, which only checks that it could.
type opener func(context.Context, pb.KVClient, []topology.Member, topology.Spec, string) (*topology.Import, error)

// prepare sets j.filling and j.target.
func (j *job) prepare(ctx context.Context, fill opener) (err error) {
	if j.Timeout > 0 {
		var cancel context.CancelFunc
		ctx, cancel = context.WithTimeout(ctx, j.Timeout)
		defer cancel()
	}
	cfg := j.Target
	spec := topology.Spec{
		Slots:              cfg.Sharding.Slots,
		Policy:             keyspace.Policy{Segments: cfg.Sharding.Segments, Separator: cfg.Sharding.Separator},
		MaxTxnOps:          cfg.MemberTxnOps,
		CoordinatorVersion: wire.Version(cfg.Coordinator),
	}
	for _, r := range cfg.Placement {
		spec.Rules = append(spec.Rules, keyspace.Rule(r))
	}
	clients := map[string]*clientv3.Client{}
	var members []topology.Member
	for _, m := range cfg.Members {
		members = append(members, topology.Member{
			Name:        m.Name,
			KV:          wire.KV(m.Client),
			Only:        func(id wire.Identity) pb.KVClient { return wire.KVOf(m.Client, id) },
			Version:     wire.Version(m.Client),
			CheckDirect: func(ctx context.Context) error { return wire.CheckDirect(ctx, m.Client) },
		})
		clients[m.Name] = m.Client
	}
	if j.filling, err = fill(ctx, wire.KV(cfg.Coordinator), members, spec, j.Name); err != nil {
		return err
	}
	j.filling.NeedsAuth = j.authEnabled
	j.target = newTarget(importClaim{j.filling}, j.filling.Ring, clients)
	return nil
}

func (j *job) describeTarget() {
	how := "will be filled"
	switch {
	case j.filling.Done:
		how = "is complete"
	case j.filling.Begun:
		how = "is partly filled; resuming"
	}
	j.printf("target: the meta cluster of %v %s", j.filling.Names, how)
}

// open starts the meta cluster's first epoch, and announces it.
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
	return nil
}
