package backup

import (
	"context"
	"errors"
	"fmt"
	"io"
	"maps"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"time"

	"github.com/dustin/go-humanize"
	"github.com/spf13/cobra"

	"github.com/metaetcd/metaetcd/cmd/metaetcd/internal/backup/store"
	"github.com/metaetcd/metaetcd/cmd/metaetcd/internal/cli"
)

// Command returns `metaetcd backup`.
func Command() *cobra.Command {
	cmd := &cobra.Command{Use: "backup", Short: "Back up a meta cluster continuously, to restore any moment"}
	cmd.AddCommand(runCommand(), listCommand(), verifyCommand(), exportCommand())
	return cmd
}

func loadFrom(ctx context.Context, location string) (*catalog, error) {
	s, err := store.Open(location)
	if err != nil {
		return nil, err
	}
	c, err := load(ctx, s)
	if err == nil && len(c.chains) == 0 {
		_, err = c.newest(nil)
	}
	return c, err
}

// listedSpan is a span in the output of `backup list`.
type listedSpan struct {
	FromRevision int64     `json:"fromRevision"`
	ToRevision   int64     `json:"toRevision"`
	FromTime     time.Time `json:"fromTime"`
	ToTime       time.Time `json:"toTime"`
	Snapshots    int       `json:"snapshots"`
	Bytes        int64     `json:"bytes"`
	Directory    string    `json:"directory"`
	Kept         bool      `json:"kept"` // it ends before a cut, so it never expires
}

type listing struct {
	MetaCluster string       `json:"metaCluster"`
	Spans       []listedSpan `json:"spans"`
	Problems    []string     `json:"problems,omitempty"`
}

func (c *catalog) listing() listing {
	l := listing{
		MetaCluster: strconv.FormatUint(c.chains[0].metaCluster, 16),
		Spans:       []listedSpan{},
		Problems:    c.problems(),
	}
	all := c.spans()
	for _, s := range all {
		listed := listedSpan{
			FromRevision: s.first().revision,
			ToRevision:   s.last().revision,
			FromTime:     s.first().time,
			ToTime:       s.last().time,
			Snapshots:    len(s.bases),
			Directory:    s.chain.name,
			Kept:         s.beforeCut(all),
		}
		for _, b := range s.bases {
			listed.Bytes += s.chain.sizes[b.file]
		}
		for _, f := range s.segments {
			listed.Bytes += s.chain.sizes[f]
		}
		l.Spans = append(l.Spans, listed)
	}
	return l
}

// problems describes every file that is known to be missing or damaged.
func (c *catalog) problems() (all []string) {
	for _, ch := range c.chains {
		for _, f := range ch.flawed() {
			all = append(all, c.describeFlaw(ch, f))
		}
		for _, name := range slices.Sorted(maps.Keys(ch.heads)) {
			if ch.heads[name].Segment == "" {
				all = append(all, fmt.Sprintf("%s/%s %s; restores do not need it", c.store, name, errDamaged))
			}
		}
	}
	return all
}

func listCommand() *cobra.Command {
	cmd := &cobra.Command{
		Use:   "list DIR",
		Short: "Show the revisions and times that can be restored",
		Long: `Show the spans of revisions and times that can be restored. It notices missing files; "backup verify" also finds damaged ones.

A span is marked "kept" if a member was replaced or repaired after it. It stays until you delete its directory.`,
		Args: cobra.ExactArgs(1),
	}
	output := cli.AddOutputFlag(cmd.Flags())
	cmd.RunE = func(cmd *cobra.Command, args []string) error {
		c, err := loadFrom(cmd.Context(), args[0])
		if err != nil {
			return err
		}
		l := c.listing()
		table := cli.Table{Header: []string{"REVISIONS", "FROM", "TO", "SNAPSHOTS", "SIZE", "DIRECTORY"}}
		for _, s := range l.Spans {
			if s.Kept {
				s.Directory += " (kept)"
			}
			table.Rows = append(table.Rows, []string{
				fmt.Sprintf("%d-%d", s.FromRevision, s.ToRevision), showTime(s.FromTime), showTime(s.ToTime),
				strconv.Itoa(s.Snapshots), humanize.Bytes(uint64(s.Bytes)), s.Directory,
			})
		}
		if err := output.Print(cmd.OutOrStdout(), l, table); err != nil {
			return err
		}
		if len(l.Problems) > 0 {
			return summary(l.Problems)
		}
		_, err = c.newest(c.spans())
		return err
	}
	return cmd
}

func summary(problems []string) error {
	if len(problems) == 1 {
		return errors.New(problems[0])
	}
	return fmt.Errorf("%d files are missing or damaged; the first: %s", len(problems), problems[0])
}

func verifyCommand() *cobra.Command {
	return &cobra.Command{
		Use:   "verify DIR",
		Short: "Read every file of a backup, and name those that are missing or damaged",
		Args:  cobra.ExactArgs(1),
		RunE: func(cmd *cobra.Command, args []string) error {
			c, err := loadFrom(cmd.Context(), args[0])
			if err != nil {
				return err
			}
			return c.verify(cmd.Context(), cmd.OutOrStdout())
		},
	}
}

// verify reads every file. Runs may write and delete meanwhile.
func (c *catalog) verify(ctx context.Context, out io.Writer) error {
	var files, bytes int64
	damaged := map[string]bool{}
	for _, ch := range c.chains {
		for _, f := range ch.files {
			switch err := read(ctx, c.store, f, func(record) error { return nil }); {
			case err == nil:
				files, bytes = files+1, bytes+ch.sizes[f]
			case errors.Is(err, errDamaged):
				damaged[f.name()] = true
			case !isFlaw(err):
				return err
			}
		}
	}
	c, err := load(ctx, c.store) // it tells a missing file from one that has expired
	if err != nil {
		return err
	}
	for _, ch := range c.chains {
		for _, f := range ch.files {
			if damaged[f.name()] {
				ch.flaws[f] = errDamaged
			}
		}
	}
	problems := c.problems()
	if len(problems) > 1 {
		for _, p := range problems {
			fmt.Fprintln(out, p)
		}
	}
	if len(problems) > 0 {
		return summary(problems)
	}
	newest, err := c.newest(c.spans())
	if err != nil {
		return err
	}
	fmt.Fprintf(out, "%d files with %s are intact; the newest state is revision %d of %s\n",
		files, humanize.Bytes(uint64(bytes)), newest.last().revision, showTime(newest.last().time))
	return nil
}

func exportCommand() *cobra.Command {
	cmd := &cobra.Command{
		Use:   "export DIR FILE",
		Short: "Write one moment of a backup to a file, as an etcd snapshot",
		Long: `Write the newest state of a backup, or that of --to-revision or --to-time, to a file.

"etcdutl snapshot restore" turns the file into a plain etcd. Temporary files in its directory take up to three times its size.`,
		Example: "  metaetcd backup export /var/backups/metaetcd backup.db --to-time 2026-01-02T15:04:05Z",
		Args:    cobra.ExactArgs(2),
	}
	var p Point
	p.AddFlags(cmd.Flags())
	cmd.RunE = func(cmd *cobra.Command, args []string) error {
		return export(cmd.Context(), args[0], p, args[1], cmd.OutOrStdout())
	}
	return cmd
}

func export(ctx context.Context, location string, p Point, path string, out io.Writer) (err error) {
	if err := p.Check(); err != nil {
		return err
	}
	dir := filepath.Dir(path)
	if _, err := os.Stat(dir); err != nil {
		return err
	}
	if info, err := os.Stat(path); path == "" || err == nil && !info.Mode().IsRegular() {
		return cli.Usagef("%q is not a file: give the backup's directory first, and then the file to write", path)
	}
	s, err := store.Open(location)
	if err != nil {
		return err
	}
	restored, err := Restore(ctx, s, p, dir, out)
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, restored.Close()) }()
	return restored.Save(ctx, path, out)
}
