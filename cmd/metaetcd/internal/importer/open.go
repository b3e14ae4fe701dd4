package importer

import (
	"context"
	"fmt"
	"io"

	"github.com/spf13/pflag"

	"github.com/metaetcd/metaetcd/cmd/metaetcd/internal/snapshot"
)

// BackupFlags say how to read a backup. `import` and `member replace` share them.
type BackupFlags struct {
	tempDir       string
	skipHashCheck bool
}

// AddBackupFlags adds --temp-dir and --skip-hash-check.
func AddBackupFlags(fs *pflag.FlagSet) *BackupFlags {
	f := &BackupFlags{}
	fs.BoolVar(&f.skipHashCheck, "skip-hash-check", false,
		"accept a file whose checksum is missing or wrong, such as member/snap/db of a data directory")
	fs.StringVar(&f.tempDir, "temp-dir", "",
		"`directory` for temporary files, which are as large as the source (default: the system's)")
	return f
}

// Backup is an open backup. Its keys do not change.
type Backup struct {
	Source snapshot.Source
	Name   string // identifies the contents
	// MetaCluster is the ID of the meta cluster that was saved, or 0 if the
	// backup does not record one.
	MetaCluster uint64
	io.Closer

	tempDir string
}

// Open verifies the whole backup at path, and opens it. It prints warnings to
// out.
func (f *BackupFlags) Open(_ context.Context, path string, out io.Writer) (*Backup, error) {
	r, err := snapshot.Restore(path, snapshot.RestoreOptions{TempDir: f.tempDir, SkipHashCheck: f.skipHashCheck})
	if err != nil {
		return nil, err
	}
	warnAbout(out, r)
	return &Backup{Source: r, Name: "snapshot " + r.Sum, MetaCluster: r.MetaCluster, Closer: r, tempDir: f.tempDir}, nil
}

// warnAbout prints what an import does not carry over from a snapshot as it is.
func warnAbout(out io.Writer, r *snapshot.Restored) {
	for _, a := range r.Alarms {
		fmt.Fprintf(out, "warning: the snapshot has the alarm %s of server %x, which is not imported\n",
			a.Alarm, a.MemberID)
	}
	if r.Orphans > 0 {
		fmt.Fprintf(out, "warning: %d keys have a lease that is missing from the snapshot; as in etcd, they will not expire\n", r.Orphans)
	}
}
