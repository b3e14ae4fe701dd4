// Package backup implements `metaetcd backup`, whose subcommands record every write,
// inspect the recorded files, and restore a point in time. It has the flags and the
// output, and internal/backup does the work.
package backup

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

	"github.com/metaetcd/metaetcd/cmd/metaetcd/internal/backup"
	"github.com/metaetcd/metaetcd/cmd/metaetcd/internal/cli"
	"github.com/metaetcd/metaetcd/cmd/metaetcd/internal/snapshot"
)

// Command returns `metaetcd backup`.
func Command() *cobra.Command {
	cmd := &cobra.Command{Use: "backup", Short: "Back up a meta cluster continuously, for point-in-time restore"}
	cmd.AddCommand(runCommand(), listCommand(), verifyCommand(), logCommand(), restoreCommand(), exportCommand())
	return cmd
}

func listCommand() *cobra.Command {
	cmd := &cobra.Command{
		Use:   "list DIR",
		Short: "Show the revisions and times that can be restored",
		Long: `Show the spans of revisions and times that can be restored. It notices missing
files; "backup verify" also finds damaged ones.

A span is marked "kept" if a member was replaced or repaired after it. It stays
until you delete its directory.

A gap is a time in which a run was stopped or behind. Its revisions can be
restored, but --to-time cannot tell them apart. The revisions between two spans
are "lost": they cannot be restored.`,
		Args: cobra.ExactArgs(1),
	}
	output := cli.AddOutputFlag(cmd.Flags())
	cmd.RunE = func(cmd *cobra.Command, args []string) error {
		c, err := backup.Open(cmd.Context(), args[0])
		if err != nil {
			return err
		}
		l := c.List()
		table := cli.Table{Header: []string{"REVISIONS", "FROM", "TO", "SNAPSHOTS", "SIZE", "DIRECTORY"}}
		gaps := cli.Table{Header: []string{"REVISIONS", "FROM", "TO", "LENGTH", "DIRECTORY"}}
		for _, s := range l.Spans {
			for _, g := range s.Gaps {
				gaps.Rows = append(gaps.Rows, []string{
					fmt.Sprintf("gap %d-%d", g.FromRevision, g.ToRevision), backup.ShowTime(g.FromTime), backup.ShowTime(g.ToTime),
					g.ToTime.Sub(g.FromTime).Round(time.Second).String(), s.Directory,
				})
			}
			if s.Kept {
				s.Directory += " (kept)"
			}
			table.Rows = append(table.Rows, []string{
				fmt.Sprintf("%d-%d", s.FromRevision, s.ToRevision), backup.ShowTime(s.FromTime), backup.ShowTime(s.ToTime),
				strconv.Itoa(s.Snapshots), humanize.Bytes(uint64(s.Bytes)), s.Directory,
			})
		}
		for _, lost := range l.Lost {
			gaps.Rows = append(gaps.Rows, []string{
				fmt.Sprintf("lost %d-%d", lost.FromRevision, lost.ToRevision), backup.ShowTime(lost.FromTime), backup.ShowTime(lost.ToTime),
				lost.ToTime.Sub(lost.FromTime).Round(time.Second).String(), "-",
			})
		}
		tables := []cli.Table{table}
		if len(gaps.Rows) > 0 {
			tables = append(tables, gaps)
		}
		if err := output.Print(cmd.OutOrStdout(), l, tables...); err != nil {
			return err
		}
		return c.Check()
	}
	return cmd
}

func verifyCommand() *cobra.Command {
	return &cobra.Command{
		Use:   "verify DIR",
		Short: "Read a whole backup, and name missing or damaged files",
		Args:  cobra.ExactArgs(1),
		RunE: func(cmd *cobra.Command, args []string) error {
			c, err := backup.Open(cmd.Context(), args[0])
			if err != nil {
				return err
			}
			return c.Verify(cmd.Context(), cmd.OutOrStdout())
		},
	}
}

func exportCommand() *cobra.Command {
	cmd := &cobra.Command{
		Use:   "export DIR FILE",
		Short: "Export a point in time of a backup as an etcd snapshot",
		Long: `Write the newest state of a backup, or that of --to-revision or --to-time, to a
file.

"etcdutl snapshot restore" turns the file into a plain etcd. Temporary files in
its directory take up to three times its size.`,
		Example: `  metaetcd backup export /var/backups/metaetcd backup.db \
    --to-time 2026-01-02T15:04:05Z`,
		Args: cobra.ExactArgs(2),
	}
	moment := backup.AddPointFlags(cmd.Flags())
	cmd.RunE = func(cmd *cobra.Command, args []string) error {
		p, err := moment.Point()
		if err != nil {
			return err
		}
		return export(cmd.Context(), args[0], p, args[1], cmd.OutOrStdout())
	}
	return cmd
}

func export(ctx context.Context, location string, p backup.Point, path string, out io.Writer) (err error) {
	dir := filepath.Dir(path)
	if _, err := os.Stat(dir); err != nil {
		return err
	}
	if info, err := os.Stat(path); path == "" || err == nil && !info.Mode().IsRegular() {
		return cli.Usagef("%q is not a file: give the backup's directory first, and then the file to write", path)
	}
	c, err := backup.Open(ctx, location)
	if err != nil {
		return err
	}
	restored, err := c.Restore(ctx, p, dir, out)
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, restored.Close()) }()
	revision, err := snapshot.CurrentRevision(ctx, restored)
	if err != nil {
		return err
	}
	if later := c.Highest() - revision; later > 0 {
		fmt.Fprintf(out, "the backup reaches revision %d: restore the file with --bump-revision=%d, so that no revision is reused\n",
			c.Highest(), later+backup.Bump)
	}
	return restored.Save(ctx, path, out)
}
