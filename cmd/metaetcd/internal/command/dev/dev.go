// Package dev implements `metaetcd dev`, which runs a whole meta cluster in one
// process for development: several embedded etcds, and a server that presents them as
// one.
package dev

import (
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"strings"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"
	"go.etcd.io/etcd/client/pkg/v3/fileutil"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"

	"github.com/metaetcd/metaetcd"
	"github.com/metaetcd/metaetcd/cmd/metaetcd/internal/cli"
	"github.com/metaetcd/metaetcd/cmd/metaetcd/internal/connect"
	"github.com/metaetcd/metaetcd/cmd/metaetcd/internal/server"
)

type command struct {
	serveFlags *pflag.FlagSet
	members    int
	settings   *connect.Settings
	dir        string
	noFsync    bool
	output     string // see writeConfig
	server     *server.Options
	log        *cli.Log
}

// Command returns `metaetcd dev`. serveFlags are the flags of `metaetcd serve`, which
// name the keys of the file's serve section.
func Command(serveFlags *pflag.FlagSet) *cobra.Command {
	cmd := &cobra.Command{
		Use:   "dev",
		Short: "Run a whole meta cluster in one process, for development",
		Long: `Start a coordinator and members, each an embedded etcd, and serve etcd's API for
the meta cluster.

This is for development and tests. All clusters stop with the process.

The space reserve comes on top of each member's quota of 2 GiB.

With --config, it takes the file's placement rules, member names, settings and
serve section. It ignores the clusters' endpoints and credentials.

With --write-config, it writes a file with which programs and the other commands
connect to the clusters. Their ports change with each run, so each run replaces
the file. It never overwrites a file that it did not write.`,
		Example: `  metaetcd dev
  etcdctl put /greeting hello

  metaetcd dev --write-config metaetcd.yaml
  metaetcd status --config metaetcd.yaml`,
		Args: cobra.NoArgs,
	}
	c := &command{serveFlags: serveFlags}
	cmd.Flags().IntVar(&c.members, "members", 3, "number of members")
	cmd.Flags().StringVar(&c.dir, "data-dir", "",
		"`directory` to keep the data in between runs (default: a temporary one)")
	cmd.Flags().StringVar(&c.output, "write-config", "", "`file` to write the configuration to, for metaetcd.Connect and --config")
	cmd.Flags().BoolVar(&c.noFsync, "unsafe-no-fsync", false, "do not sync --data-dir; a crash of the machine may then corrupt it")
	cmd.Flags().String("listen-peer-urls", "", "`URLs` that are ignored, for programs that start dev as an etcd, such as envtest")
	c.settings = connect.AddSettings(cmd.Flags())
	c.settings.AddServingFlags()
	c.server, c.log = server.AddFlags(cmd.Flags()), cli.AddLogFlags(cmd.Flags(), zap.WarnLevel, "console")
	cmd.RunE = func(cmd *cobra.Command, _ []string) error {
		cfg, names, err := c.config(cmd.Flags().Changed("members"))
		if err != nil {
			return err
		}
		if err := c.checkOutput(); err != nil {
			return cli.Usagef("--write-config: %w", err)
		}
		return c.run(cmd.Context(), cfg, names, cmd.OutOrStdout(), cmd.ErrOrStderr())
	}
	return cmd
}

// config returns the checked settings and rules, and the members' names.
func (c *command) config(exactCount bool) (cfg metaetcd.Config, names []string, err error) {
	if c.members < 1 {
		return cfg, nil, cli.Usagef("--members is %d, but a meta cluster needs at least one", c.members)
	}
	if err := c.settings.ApplyServeSection(c.serveFlags); err != nil {
		return cfg, nil, err
	}
	file, err := c.settings.File()
	if err != nil {
		return cfg, nil, err
	}
	if names, err = memberNames(file, c.members, exactCount); err != nil {
		return cfg, nil, err
	}
	if err := file.CheckPlacement(names); err != nil {
		return cfg, nil, cli.Usagef("%w", err)
	}
	cfg, err = connect.ConfigOf(file)
	return cfg, names, err
}

func (c *command) run(ctx context.Context, cfg metaetcd.Config, names []string, stdout, stderr io.Writer) (err error) {
	defer c.log.Close()
	audited, err := c.server.OpenAuditLog(c.log, stderr)
	if err != nil {
		return err
	}
	lg, err := c.log.Logger(stderr)
	if err != nil {
		return err
	}
	ports, err := c.server.Listen()
	if err != nil {
		return err
	}
	served := false
	defer func() {
		if !served {
			err = errors.Join(err, ports.Close())
		}
	}()
	dir, release, err := c.directory()
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, release()) }()
	etcds, err := startAll(ctx, dir, names, memberLimits(cfg), c.noFsync || c.dir == "", lg)
	defer func() { etcds.stop() }()
	if err != nil {
		return err
	}
	registry := server.Registry()
	cfg.Coordinator, cfg.Members, cfg.Logger, cfg.Metrics = etcds.coordinator, etcds.members, lg, registry
	meta, err := metaetcd.New(ctx, cfg)
	if err != nil {
		return c.explain(err)
	}
	defer func() { err = errors.Join(err, meta.Close()) }()
	if err := c.writeConfig(etcds); err != nil {
		return fmt.Errorf("--write-config: %w", err)
	}
	fmt.Fprint(stdout, c.banner(len(names), ports.URLs()))
	served = true
	return c.server.Serve(ctx, ports, server.Config{
		Meta: meta, Clusters: server.Clusters(meta), Metrics: registry, Logger: lg, Audit: audited, FewClients: true,
	})
}

// banner says how to try the meta cluster, and what ends with the process.
func (c *command) banner(members int, urls []string) string {
	etcdctl := "etcdctl"
	if urls[0] != "http://127.0.0.1:2379" {
		etcdctl += " --endpoints " + urls[0]
	}
	var text strings.Builder
	fmt.Fprintf(&text, "A meta cluster of %d members is served at %s. Try\n\n", members, strings.Join(urls, ", "))
	fmt.Fprintf(&text, "  %s put /greeting hello\n  %[1]s get --prefix /\n\n", etcdctl)
	if c.dir == "" {
		text.WriteString("The keys are lost when this command stops. --data-dir keeps them.\n")
	}
	if c.output != "" {
		fmt.Fprintf(&text, "%s works only during this run. Afterwards, a program that uses it\n", c.output)
		text.WriteString("waits until its deadline. Restart your programs with each new run.\n")
	}
	text.WriteString("Press Ctrl-C to stop.\n")
	return text.String()
}

// directory returns the data directory, for this process's exclusive use until
// release is called. release removes a temporary directory.
func (c *command) directory() (dir string, release func() error, err error) {
	if c.dir == "" {
		dir, err := os.MkdirTemp("", "metaetcd-dev-")
		return dir, func() error { return os.RemoveAll(dir) }, err
	}
	if err := os.MkdirAll(c.dir, 0o700); err != nil {
		return "", nil, fmt.Errorf("--data-dir: %w", err)
	}
	lock, err := fileutil.TryLockFile(filepath.Join(c.dir, "lock"), os.O_WRONLY|os.O_CREATE, 0o600)
	if errors.Is(err, fileutil.ErrLocked) {
		return "", nil, fmt.Errorf("--data-dir: another process uses %s", c.dir)
	}
	if err != nil {
		return "", nil, fmt.Errorf("--data-dir: %w", err)
	}
	return c.dir, lock.Close, nil
}

// explain adds advice to err if the directory holds other members.
func (c *command) explain(err error) error {
	if errors.Is(err, metaetcd.ErrMissingMember) || errors.Is(err, metaetcd.ErrUnknownMember) {
		return fmt.Errorf("%s holds a meta cluster with a different number of members, or other names: give the --members or --config that created it, or another --data-dir (%w)", c.dir, err)
	}
	return err
}

// etcds holds the embedded clusters and their clients.
type etcds struct {
	coordinator *clientv3.Client
	members     []metaetcd.Member
	all         []*etcd
}

func startAll(
	ctx context.Context, dir string, members []string, ofMembers limits, noFsync bool, lg *zap.Logger,
) (*etcds, error) {
	shrinkWAL()
	all := &etcds{}
	start := func(name string, l limits) (*clientv3.Client, error) {
		e, err := startEtcd(ctx, name, filepath.Join(dir, name), l, noFsync, lg)
		if err != nil {
			return nil, fmt.Errorf("the etcd of %s: %w", name, err)
		}
		all.all = append(all.all, e)
		return e.client, nil
	}
	var err error
	if all.coordinator, err = start("coordinator", limits{}); err != nil {
		return all, err
	}
	for _, name := range members {
		cli, err := start(serverName(name), ofMembers)
		if err != nil {
			return all, err
		}
		all.members = append(all.members, metaetcd.Member{Name: name, Client: cli})
	}
	return all, nil
}

func (e *etcds) stop() {
	for _, one := range e.all {
		one.stop()
	}
}
