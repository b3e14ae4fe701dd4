// Package probe implements `metaetcd probe`, which tests a server by writing, listing
// and watching keys through it, as a client does.
package probe

import (
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"io"
	"slices"
	"strings"
	"time"

	"github.com/spf13/cobra"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/metaetcd/metaetcd/cmd/metaetcd/internal/cli"
	"github.com/metaetcd/metaetcd/cmd/metaetcd/internal/connect"
	"github.com/metaetcd/metaetcd/internal/cluster/configfile"
)

// keys is enough for a hash to reach every member of a usual meta cluster.
const keys = 32

// userVariable has the login. METAETCD_USER has that of the clusters, whose password
// the probed URL must not get.
const userVariable = "METAETCD_PROBE_USER"

// Command returns `metaetcd probe`.
func Command() *cobra.Command {
	cmd := &cobra.Command{
		Use:   "probe URL[,URL…]",
		Short: "Write, list and watch keys through a server, as a client does",
		Long: `Write some keys through "metaetcd serve", list them, and wait for their events.
The exit code is 1 if any of that fails. The keys are new, and have a lease, so
they are deleted even if the command is interrupted. Never name a member or the
coordinator: only metaetcd may write to those.`,
		Args: cobra.ExactArgs(1),
	}
	var server configfile.Cluster
	fs := cmd.Flags()
	fs.StringVar(&server.CACert, "cacert", "", "`file` with the CA certificates to verify the server (default: the system's)")
	fs.StringVar(&server.Cert, "cert", "", "`file` with the client certificate for the server")
	fs.StringVar(&server.Key, "key", "", "`file` with the key of --cert")
	fs.StringVar(&server.User, "user", "", "`NAME:PASSWORD` for the server; prefer its variable, "+userVariable)
	cli.SetVariable(fs, "user", userVariable)
	prefix := fs.String("prefix", "/metaetcd-probe/", "`prefix` of the keys")
	timeout := fs.Duration("timeout", 30*time.Second, "how long the whole probe may take")
	cmd.RunE = func(cmd *cobra.Command, args []string) error {
		server.Endpoints = args
		if err := server.Resolve(configfile.Credentials{}); err != nil {
			return cli.Usagef("the server: %w", err)
		}
		if *timeout <= 0 {
			return cli.Usagef("--timeout must be positive")
		}
		ctx, cancel := context.WithTimeout(cmd.Context(), *timeout)
		defer cancel()
		client, err := configfile.Dialer{LoginTimeout: *timeout, Outside: true}.Dial(ctx, server)
		if err != nil {
			return err
		}
		defer client.Close()
		if err = refuseClusters(ctx, client); err == nil {
			err = run(ctx, client, *prefix+rand.Text()+"/", *timeout, cmd.OutOrStdout())
		}
		return connect.TimedOut("probing "+strings.Join(server.Endpoints, ","), fmt.Sprintf("--timeout is %s", *timeout), err)
	}
	return cmd
}

// refuseClusters fails if the server has keys that begin with byte 0. Members
// and coordinators keep their records there, and `serve` shows none.
func refuseClusters(ctx context.Context, client *clientv3.Client) error {
	resp, err := client.Get(ctx, "\x00", clientv3.WithRange("\x01"), clientv3.WithCountOnly())
	switch {
	case ctx.Err() != nil:
		return fmt.Errorf("connect and read: %w", ctx.Err())
	case errors.Is(err, rpctypes.ErrPermissionDenied): // a user of `serve` whose role has a prefix
		return nil
	case errors.Is(err, rpctypes.ErrUserEmpty):
		return fmt.Errorf("read: %w: give a login with %s or --user", err, userVariable)
	case err != nil:
		return fmt.Errorf("read: %w", err)
	case resp.Count > 0:
		return errors.New(`this is a member or a coordinator, which a write would damage: name "metaetcd serve"`)
	}
	return nil
}

func run(ctx context.Context, client *clientv3.Client, prefix string, timeout time.Duration, out io.Writer) error {
	began := time.Now()
	lease, err := client.Grant(ctx, int64(timeout.Seconds())+1)
	if err != nil {
		return fmt.Errorf("grant a lease: %w", err)
	}
	var written []int64
	for i := range keys {
		resp, err := client.Put(ctx, fmt.Sprintf("%s%02d", prefix, i), "", clientv3.WithLease(lease.ID))
		if err != nil {
			return fmt.Errorf("write: %w", err)
		}
		written = append(written, resp.Header.Revision)
	}
	list, err := client.Get(ctx, prefix, clientv3.WithPrefix())
	if err != nil {
		return fmt.Errorf("list: %w", err)
	}
	if got := revisions(list.Kvs); !slices.Equal(got, written) {
		return fmt.Errorf("the list has the revisions %v, and the writes had %v", got, written)
	}
	watched, err := watch(ctx, client, prefix, written[0])
	if err != nil {
		return fmt.Errorf("watch: %w", err)
	}
	if got := revisions(watched); !slices.Equal(got, written) {
		return fmt.Errorf("the watch has the revisions %v, and the writes had %v", got, written)
	}
	if _, err := client.Revoke(ctx, lease.ID); err != nil {
		return fmt.Errorf("revoke the lease: %w", err)
	}
	_, err = fmt.Fprintf(out, "wrote, listed, watched and deleted %d keys in %s\n", keys, time.Since(began).Round(time.Millisecond))
	return err
}

// watch waits for as many events as the probe has keys.
func watch(ctx context.Context, client *clientv3.Client, prefix string, from int64) (kvs []*mvccpb.KeyValue, err error) {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	for resp := range client.Watch(ctx, prefix, clientv3.WithPrefix(), clientv3.WithRev(from)) {
		if err := resp.Err(); err != nil {
			return nil, err
		}
		for _, event := range resp.Events {
			kvs = append(kvs, event.Kv)
		}
		if len(kvs) >= keys {
			return kvs, nil
		}
	}
	return nil, errors.Join(fmt.Errorf("it ended after %d of %d events", len(kvs), keys), ctx.Err())
}

func revisions(kvs []*mvccpb.KeyValue) (all []int64) {
	for _, kv := range kvs {
		all = append(all, kv.ModRevision)
	}
	return all
}
