// Package snapshot is `metaetcd snapshot`.
package snapshot

import (
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"strconv"
	"time"

	"github.com/dustin/go-humanize"
	"github.com/spf13/cobra"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"

	"github.com/metaetcd/metaetcd"
	"github.com/metaetcd/metaetcd/cmd/metaetcd/internal/cli"
	"github.com/metaetcd/metaetcd/cmd/metaetcd/internal/connect"
	"github.com/metaetcd/metaetcd/cmd/metaetcd/internal/snapshot"
	"github.com/metaetcd/metaetcd/internal/authstore"
	"github.com/metaetcd/metaetcd/internal/cluster/damage"
	"github.com/metaetcd/metaetcd/internal/format"
)

// Command returns `metaetcd snapshot`.
func Command() *cobra.Command {
	cmd := &cobra.Command{Use: "snapshot", Short: "Back up a meta cluster into one file, which etcd can read as well"}
	cmd.AddCommand(saveCommand(), statusCommand())
	return cmd
}

func saveCommand() *cobra.Command {
	cmd := &cobra.Command{
		Use:   "save FILE",
		Short: "Save all data at one revision to a file",
		Long: `Save all data at one revision to a file, while clients write and compact.

The file is an etcd snapshot: "etcdutl snapshot restore" turns it into a plain etcd, and "metaetcd import --from FILE" into a meta cluster.
It includes the users and roles with their password hashes. Temporary files in the same directory take up to twice its size, plus the writes made meanwhile.`,
		Example: "  metaetcd snapshot save backup.db --config metaetcd.yaml",
		Args:    cobra.ExactArgs(1),
	}
	flags := connect.AddFlags(cmd.Flags())
	cmd.RunE = func(cmd *cobra.Command, args []string) error {
		return save(cmd.Context(), flags, args[0], cmd.OutOrStdout())
	}
	return cmd
}

func save(ctx context.Context, flags *connect.Flags, path string, out io.Writer) (err error) {
	dir := filepath.Dir(path)
	if info, err := os.Stat(dir); err != nil {
		return err
	} else if !info.IsDir() {
		return fmt.Errorf("%s is not a directory", dir)
	}
	meta, err := flags.Open(ctx, zap.NewNop())
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, meta.Close()) }()
	if err := requireIntact(ctx, meta); err != nil {
		return err
	}
	// longer, so that meta can first name an unavailable member
	from := timeoutSource{meta, 2 * flags.Timeout()}
	count, err := from.Get(ctx, format.FirstUserKey, clientv3.WithFromKey(), clientv3.WithCountOnly())
	if err != nil {
		return err
	}
	progress := cli.NewProgress(out, "keys read", count.Count)
	snap, err := snapshot.Take(ctx, countingSource{from, progress}, timeoutAuth{authstore.Of(meta), from.timeout}, dir)
	progress.Done()
	if err != nil {
		return err
	}
	return snap.Finish(path, out)
}

// requireIntact fails at once if a member is damaged, where a read would wait. Opening
// has found the damage, so it does not wait for slow members.
func requireIntact(ctx context.Context, meta *connect.Meta) error {
	ctx, cancel := context.WithTimeout(ctx, time.Second)
	defer cancel()
	err := meta.Health(ctx)
	if errors.As(err, new(*damage.Error)) && !errors.Is(err, metaetcd.ErrWrongEndpoint) { // that is only a warning
		return err
	}
	return nil
}

// timeoutSource applies a timeout to each read.
type timeoutSource struct {
	snapshot.Cluster
	timeout time.Duration
}

// Get implements Source.
func (p timeoutSource) Get(ctx context.Context, key string, opts ...clientv3.OpOption) (*clientv3.GetResponse, error) {
	ctx, cancel := context.WithTimeout(ctx, p.timeout)
	defer cancel()
	return p.Cluster.Get(ctx, key, opts...)
}

// Leases implements Source.
func (p timeoutSource) Leases(ctx context.Context) (*clientv3.LeaseLeasesResponse, error) {
	ctx, cancel := context.WithTimeout(ctx, p.timeout)
	defer cancel()
	return p.Cluster.Leases(ctx)
}

// TimeToLive implements Source.
func (p timeoutSource) TimeToLive(
	ctx context.Context, id clientv3.LeaseID, opts ...clientv3.LeaseOption,
) (*clientv3.LeaseTimeToLiveResponse, error) {
	ctx, cancel := context.WithTimeout(ctx, p.timeout)
	defer cancel()
	return p.Cluster.TimeToLive(ctx, id, opts...)
}

// timeoutAuth applies a timeout to each read.
type timeoutAuth struct {
	snapshot.AuthStore
	timeout time.Duration
}

// Load implements AuthStore.
func (p timeoutAuth) Load(ctx context.Context, known int64) (int64, []byte, error) {
	ctx, cancel := context.WithTimeout(ctx, p.timeout)
	defer cancel()
	return p.AuthStore.Load(ctx, known)
}

// countingSource reports the number of keys read.
type countingSource struct {
	snapshot.Cluster
	progress *cli.Progress
}

// Get implements Source.
func (c countingSource) Get(ctx context.Context, key string, opts ...clientv3.OpOption) (*clientv3.GetResponse, error) {
	resp, err := c.Cluster.Get(ctx, key, opts...)
	if err == nil {
		c.progress.Add(int64(len(resp.Kvs)))
	}
	return resp, err
}

func statusCommand() *cobra.Command {
	cmd := &cobra.Command{
		Use:   "status FILE",
		Short: "Verify a snapshot, and print its hash, revision, keys and size as etcdutl does",
		Args:  cobra.ExactArgs(1),
	}
	output := cli.AddOutputFlag(cmd.Flags())
	cmd.RunE = func(cmd *cobra.Command, args []string) error {
		s, err := snapshot.Verify(cmd.Context(), args[0])
		if err != nil {
			return err
		}
		return output.Print(cmd.OutOrStdout(), s, cli.Table{
			Header: []string{"HASH", "REVISION", "TOTAL KEYS", "TOTAL SIZE", "VERSION"},
			Rows: [][]string{{
				strconv.FormatUint(uint64(s.Hash), 16), strconv.FormatInt(s.Revision, 10),
				strconv.Itoa(s.TotalKey), humanize.Bytes(uint64(s.TotalSize)), s.Version,
			}},
		})
	}
	return cmd
}
