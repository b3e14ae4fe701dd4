package node

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"path/filepath"
	"runtime/debug"
	"strconv"
	"time"

	"github.com/dustin/go-humanize"
	"github.com/spf13/cobra"
	"go.etcd.io/bbolt"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"go.etcd.io/etcd/client/pkg/v3/fileutil"
	"go.etcd.io/etcd/server/v3/storage/schema"
	"google.golang.org/protobuf/proto"

	"github.com/metaetcd/metaetcd/cmd/metaetcd/internal/cli"
	"github.com/metaetcd/metaetcd/cmd/metaetcd/internal/command/node/datadir"
	"github.com/metaetcd/metaetcd/internal/format"
	"github.com/metaetcd/metaetcd/internal/keyspace"
)

// asideRow is a directory in the output of `metaetcd node status --aside`.
type asideRow struct {
	Cluster   string    `json:"cluster"`
	Directory string    `json:"directory"`
	Revision  int64     `json:"revision"` // the highest of the meta cluster that has reached it
	Keys      int       `json:"keys"`
	Bytes     int64     `json:"bytes"`
	SetAside  time.Time `json:"set_aside,omitzero"` // zero if the directory was renamed
	Error     string    `json:"error,omitempty"`    // why Revision and Keys are unknown
}

func (r asideRow) cells() []string {
	revision, keys, age := "?", "?", "?"
	if r.Error == "" {
		revision = strconv.FormatInt(r.Revision, 10)
		keys = strconv.Itoa(r.Keys)
	}
	if !r.SetAside.IsZero() {
		age = max(time.Since(r.SetAside), 0).Round(time.Second).String()
	}
	return []string{r.Cluster, r.Directory, revision, keys, humanize.Bytes(uint64(r.Bytes)), age}
}

// printAsides describes the directories that were set aside below a node's
// directory. It includes clusters that the configuration no longer lists.
func printAsides(cmd *cobra.Command, dir string, output *cli.Output) error {
	if dir == "" {
		return cli.Usagef("--aside needs the --data-dir of this host's node")
	}
	names, err := fileutil.ReadDir(dir)
	if err != nil {
		return cli.Usagef("--data-dir: %w", err)
	}
	rows := []asideRow{}
	table := cli.Table{Header: []string{"CLUSTER", "DIRECTORY", "REVISION", "KEYS", "SIZE", "AGE"}}
	var problems []error
	for _, name := range names {
		d := datadir.Disk{Root: dir, Name: name}
		if _, err := d.Find(); keyspace.IsPlainName(name) && errors.Is(err, fs.ErrPermission) {
			problems = append(problems, err)
		}
		for _, path := range d.Asides() {
			r := asideRow{Cluster: name, Directory: path, Bytes: sizeOfTree(path), SetAside: datadir.SetAsideAt(path)}
			if r.Revision, r.Keys, err = contentOf(cmd.Context(), filepath.Join(path, "snap", "db")); err != nil {
				r.Error = err.Error()
				problems = append(problems, fmt.Errorf("cannot read the database in %s: %w", path, err))
			}
			rows = append(rows, r)
			table.Rows = append(table.Rows, r.cells())
		}
	}
	return errors.Join(append(problems, output.Print(cmd.OutOrStdout(), rows, table))...)
}

// sizeOfTree sums the sizes of the files that it can find below dir.
func sizeOfTree(dir string) (size int64) {
	_ = filepath.Walk(dir, func(_ string, info fs.FileInfo, err error) error {
		if err == nil && info.Mode().IsRegular() {
			size += info.Size()
		}
		return nil
	})
	return size
}

// contentOf reads a member's database, and returns the revision in its clock record
// and the number of users' keys. bbolt panics or faults on a damaged file.
func contentOf(ctx context.Context, path string) (revision int64, keys int, err error) {
	defer debug.SetPanicOnFault(debug.SetPanicOnFault(true))
	defer func() {
		if cause := recover(); cause != nil {
			err = fmt.Errorf("it is damaged: %.200q", fmt.Sprint(cause))
		}
	}()
	db, err := bbolt.Open(path, 0o600, &bbolt.Options{ReadOnly: true, Timeout: changeTimeout})
	if err != nil {
		return 0, 0, err
	}
	defer func() { _ = db.Close() }()
	live := map[string]bool{}
	err = db.View(func(tx *bbolt.Tx) error {
		return tx.Bucket(schema.Key.Name()).ForEach(func(_, record []byte) error { // in the order of their revisions
			var kv mvccpb.KeyValue
			if err := proto.Unmarshal(record, &kv); err != nil {
				return err
			}
			switch key := string(kv.Key); {
			case kv.Version == 0: // a tombstone
				delete(live, key)
			case key >= format.FirstUserKey:
				live[key] = true
			case key == format.KeyClock:
				clock, _ := format.ParseClock(kv.Value) // a foreign value has no revision
				revision = max(revision, clock.Highest)
			}
			return ctx.Err()
		})
	})
	return revision, len(live), err
}
