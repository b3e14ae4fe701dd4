package backup

import (
	"context"
	"errors"
	"fmt"
	"io"
	"slices"

	"github.com/spf13/cobra"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"

	"github.com/metaetcd/metaetcd/cmd/metaetcd/internal/backup"
	"github.com/metaetcd/metaetcd/cmd/metaetcd/internal/cli"
	"github.com/metaetcd/metaetcd/cmd/metaetcd/internal/connect"
	"github.com/metaetcd/metaetcd/cmd/metaetcd/internal/snapshot"
	"github.com/metaetcd/metaetcd/internal/format"
)

type restoreFlags struct {
	clusters *connect.Flags
	moment   *backup.PointFlags
	keys     backup.Selection
	opts     backup.PutBackOptions
}

func restoreCommand() *cobra.Command {
	cmd := &cobra.Command{
		Use:   "restore DIR",
		Short: "Put some keys of a past moment back into the running meta cluster",
		Long: `Put the keys that --prefix and --exact choose back into the running meta cluster, as they were at --to-revision or --to-time.

These are ordinary writes with new revisions, in the order in which the keys were created. Keys that exist are skipped, and none is deleted.
A key keeps its lease. If that has ended, it is granted again with its ID and TTL. The command is safe to repeat.`,
		Example: "  metaetcd backup restore /var/backups/metaetcd --prefix /jobs/ --to-revision 4710 --config metaetcd.yaml --dry-run",
		Args:    cobra.ExactArgs(1),
	}
	fs := cmd.Flags()
	f := &restoreFlags{clusters: connect.AddFlags(fs), moment: backup.AddPointFlags(fs)}
	fs.Lookup("to-revision").Usage = "restore the keys of this `revision`"
	addSelectionFlags(fs, &f.keys)
	fs.BoolVar(&f.opts.Overwrite, "overwrite", false, "also replace the keys that exist with another value or lease")
	fs.BoolVar(&f.opts.DryRun, "dry-run", false, "report what would be done, without writing")
	fs.StringVar(&f.opts.TempDir, "temp-dir", "",
		"`directory` for temporary files, which take twice the size of the chosen keys (default: the system's)")
	cmd.RunE = func(cmd *cobra.Command, args []string) error { return f.run(cmd.Context(), args[0], cmd.OutOrStdout()) }
	return cmd
}

func (f *restoreFlags) check() (backup.Point, error) {
	p, err := f.moment.Point()
	switch {
	case err != nil:
		return p, err
	case len(f.keys.Prefixes)+len(f.keys.Keys) == 0:
		return p, cli.Usagef("choose the keys with --prefix or --exact; `metaetcd import` restores a whole meta cluster")
	case p.IsZero():
		return p, cli.Usagef("choose the moment with --to-revision or --to-time; `metaetcd backup log` helps to find it")
	}
	return p, checkSelection(f.keys)
}

func (f *restoreFlags) run(ctx context.Context, location string, out io.Writer) (err error) {
	p, err := f.check()
	if err != nil {
		return err
	}
	c, err := backup.Open(ctx, location)
	if err != nil {
		return err
	}
	meta, err := f.clusters.Open(ctx, zap.NewNop())
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, meta.Close()) }()
	from, err := c.RestoreKeys(ctx, p, f.keys, f.opts.TempDir, out)
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, from.Close()) }()
	if err := f.checkMatches(ctx, from, p, out); err != nil {
		return err
	}
	opts := f.opts
	opts.Out, opts.Timeout = out, 2*f.clusters.Timeout() // longer, so that meta can first name an unavailable member
	asking, cancel := context.WithTimeout(ctx, opts.Timeout)
	defer cancel()
	resp, err := meta.Get(asking, format.FirstUserKey, clientv3.WithKeysOnly())
	if err != nil {
		return err
	}
	if id := resp.Header.ClusterId; id != from.MetaCluster { // as after an import
		fmt.Fprintf(out, "warning: the backup is of meta cluster %x, and this is %x\n", from.MetaCluster, id)
	}
	return backup.PutBack(ctx, meta.Client, from, opts)
}

// checkMatches warns of each flag that chooses no key, and fails if none does.
func (f *restoreFlags) checkMatches(ctx context.Context, from snapshot.Getter, p backup.Point, out io.Writer) error {
	var unmatched []string
	for i, key := range slices.Concat(f.keys.Keys, f.keys.Prefixes) {
		flag, opts := "--exact", []clientv3.OpOption{clientv3.WithCountOnly()}
		if i >= len(f.keys.Keys) {
			flag, opts = "--prefix", append(opts, clientv3.WithPrefix())
		}
		resp, err := from.Get(ctx, key, opts...)
		if err != nil {
			return err
		}
		if resp.Count == 0 {
			unmatched = append(unmatched, flag+" "+backup.Show([]byte(key)))
		}
	}
	if len(unmatched) == len(f.keys.Keys)+len(f.keys.Prefixes) {
		return fmt.Errorf("%s has none of these keys; find a moment before their deletion with `metaetcd backup log`", p)
	}
	for _, flag := range unmatched {
		fmt.Fprintf(out, "warning: %s has no key for %s\n", p, flag)
	}
	return nil
}
