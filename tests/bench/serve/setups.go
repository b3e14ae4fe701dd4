package main

import (
	"context"
	"errors"
	"os"
	"slices"

	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/metaetcd/metaetcd/tests/internal/rig"
	"github.com/metaetcd/metaetcd/tests/internal/served"
)

// setup is one of the compared configurations.
type setup struct {
	name string
	kv   clientv3.KV
	auth *protected // nil without authentication
}

// The indexes of the setups that open returns.
const (
	setupPlain = iota
	setupLibrary
	setupServe
	setupAuth
)

// protected is a server with authentication, and what it takes to start another.
type protected struct {
	url, binary string
	flags       []string
	behind      *rig.Cluster
}

// open starts all servers and returns the setups in the order plain etcd,
// library, `metaetcd serve`, and its variants. The caller must call stop even
// after an error.
func (o *options) open(ctx context.Context) (setups []setup, stop func() error, err error) {
	var ends []func() error
	stop = func() error {
		var errs []error
		for _, end := range slices.Backward(ends) {
			errs = append(errs, end())
		}
		return errors.Join(errs...)
	}
	start := func(cluster *rig.Cluster, err error) (*rig.Cluster, error) {
		if err == nil {
			ends = append(ends, cluster.Stop)
		}
		return cluster, err
	}
	for _, name := range []string{"plain etcd", "library"} {
		run := o.layout.Plain
		if name == "library" {
			run = func() (*rig.Cluster, error) { return o.layout.Meta(o.members) }
		}
		cluster, err := start(run())
		if err != nil {
			return nil, stop, err
		}
		side, err := cluster.Open(ctx)
		if err != nil {
			return nil, stop, err
		}
		ends = append(ends, side.Close)
		setups = append(setups, setup{name: name, kv: side.KV})
	}
	dir, err := os.MkdirTemp("", "metaetcd-serve-")
	if err != nil {
		return nil, stop, err
	}
	ends = append(ends, func() error { return os.RemoveAll(dir) })
	binary, err := served.Build(ctx, dir)
	if err != nil {
		return nil, stop, err
	}
	servers := []server{{"metaetcd serve", binary, false}, {"serve, auth on", binary, true}}
	if o.other != "" {
		servers = append(servers, server{"other binary", o.other, false})
	}
	for _, s := range servers {
		behind, err := start(o.layout.Meta(o.members))
		if err != nil {
			return nil, stop, err
		}
		flags := o.flags(s, behind.Target)
		process, err := served.Start(ctx, s.binary, flags...)
		if err != nil {
			return nil, stop, err
		}
		ends = append(ends, process.Stop)
		cli, err := s.dial(ctx, process.URL)
		if err != nil {
			return nil, stop, err
		}
		ends = append(ends, cli.Close)
		next := setup{name: s.name, kv: cli}
		if s.auth {
			next.auth = &protected{process.URL, s.binary, flags, behind}
		}
		setups = append(setups, next)
	}
	return setups, stop, nil
}

// server is a setup with `metaetcd serve`.
type server struct {
	name, binary string
	auth         bool
}

func (o *options) flags(s server, behind rig.Target) []string {
	flags := behind.ServeFlags()
	if s.auth {
		// etcd's client logs in for each stream, which must not hide the renewals.
		flags = append(flags, "--auth-token="+o.authToken, "--bcrypt-cost=4")
	}
	return flags
}

// dial returns a client of the server. With auth, it enables authentication and
// logs in as a user who may use only the benchmark's keys.
func (s server) dial(ctx context.Context, url string) (*clientv3.Client, error) {
	cli, err := rig.Dial(ctx, url)
	if err != nil || !s.auth {
		return cli, err
	}
	defer cli.Close()
	const user = benchUser
	if err := errors.Join(
		errOf(cli.UserAdd(ctx, "root", password)), errOf(cli.UserGrantRole(ctx, "root", "root")),
		errOf(cli.UserAdd(ctx, user, password)), errOf(cli.RoleAdd(ctx, user)), errOf(cli.UserGrantRole(ctx, user, user)),
		errOf(cli.RoleGrantPermission(ctx, user, prefix, clientv3.GetPrefixRangeEnd(prefix), clientv3.PermissionType(clientv3.PermReadWrite))),
		errOf(cli.AuthEnable(ctx)),
	); err != nil {
		return nil, err
	}
	return login(url, user)
}

const benchUser, password = "bench", "secret"

func login(url, user string) (*clientv3.Client, error) {
	cfg := rig.ClientConfig(url)
	cfg.Username, cfg.Password = user, password
	return clientv3.New(cfg)
}

func errOf[R any](_ R, err error) error { return err }
