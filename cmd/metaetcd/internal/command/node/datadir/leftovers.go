package datadir

import (
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"

	"go.etcd.io/etcd/server/v3/storage/wal"
	"go.uber.org/zap"

	"github.com/metaetcd/metaetcd/cmd/metaetcd/internal/command/node/rules"
	"github.com/metaetcd/metaetcd/cmd/metaetcd/internal/durable"
)

// This file deals with the files that a crash leaves in the directory of etcd's
// database. etcd must be down.

// receivedSuffix follows the raft index in the name of a database that the leader has sent.
const receivedSuffix = ".snap.db"

// InstallReceived finishes the installation of a database that the leader has sent.
//
// etcd renames that file over its database, but does not sync the directory, and then
// writes the new raft index into the old database as it closes it. If a power failure
// undoes the rename, etcd takes the old database for current. A new server then keeps
// crashing, and a server that had lagged would run without the writes that it had
// missed.
//
// The database of the log's last snapshot is always right, since etcd replays the log from there.
func InstallReceived(has rules.Data, lg *zap.Logger) error {
	dir := filepath.Join(MemberDir(has), "snap")
	names, _ := namesIn(dir) // etcd reports a failure, and likewise a damaged log
	if !slices.ContainsFunc(names, func(name string) bool { return strings.HasSuffix(name, receivedSuffix) }) {
		return nil
	}
	snapshots, _ := wal.ValidSnapshotEntries(zap.NewNop(), filepath.Dir(has.Log))
	if len(snapshots) == 0 {
		return nil
	}
	name := fmt.Sprintf("%016x%s", snapshots[len(snapshots)-1].GetIndex(), receivedSuffix)
	if !slices.Contains(names, name) {
		return nil
	}
	lg.Info("installing the database that etcd had received", zap.String("file", name))
	return durable.Rename(filepath.Join(dir, name), filepath.Join(dir, "db"))
}

// RemoveCopies removes the copies of interrupted defragmentations. etcd 3.7 keeps them for
// ever, and each may be as large as the database.
func RemoveCopies(has rules.Data) {
	dir := filepath.Join(MemberDir(has), "snap")
	names, _ := namesIn(dir)
	for _, name := range names {
		if strings.HasPrefix(name, "db.tmp") {
			_ = os.Remove(filepath.Join(dir, name)) // It costs only space.
		}
	}
}
