package datadir

import (
	"errors"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"go.etcd.io/etcd/client/pkg/v3/fileutil"

	"github.com/metaetcd/metaetcd/cmd/metaetcd/internal/command/node/rules"
	"github.com/metaetcd/metaetcd/cmd/metaetcd/internal/durable"
	"github.com/metaetcd/metaetcd/cmd/metaetcd/internal/servicefile"
	"github.com/metaetcd/metaetcd/cmd/metaetcd/internal/space"
)

// The names of the node's own files, which later releases must keep reading. In the
// etcd directory of the cluster NAME:
//
//   - new marks a new server that has committed nothing, whose files may be deleted.
//   - alone marks a server that has started as the only voter, and whose data the node
//     therefore never discards. If init or force has allowed that, it holds the peer URL.
//   - aside-TIME is the data of a server that was removed, or could not run.
//   - discarded is data of the coordinator, or of an interrupted join, while it is being
//     deleted.
//
// In .node:
//
//   - lock is locked while a node runs.
//   - NAME.force is an order, obeyed once: the cluster ID and member ID to force, in
//     hex, or "0 0" for init.
//   - NAME.new is the directory NAME, while it is being created.
//   - NAME.sock is the only address for clients of a server while it is being forced.
//   - NAME.http is the socket on which an etcd with TLS serves HTTP, and .serve.sock is
//     where the node asks serve whether it is ready. If such a path is too long for a
//     socket, the socket is in TMPDIR.
const (
	OwnDir      = ".node" // in the node's directory
	newMarker   = "new"   // in etcd's directory, like the rest
	aloneMarker = "alone"
	asidePrefix = "aside-"
	asideTime   = "20060102T150405Z" // follows asidePrefix
	discarded   = "discarded"
)

// Disk is the files of one server.
type Disk struct {
	Root, Name string
	Peer       string // the server's URL
}

// Home returns the server's directory, which may be a mount point.
func (d Disk) Home() string { return filepath.Join(d.Root, d.Name) }

// OwnFile returns the path of one of the server's files in OwnDir, such as ash.force.
func (d Disk) OwnFile(suffix string) string { return filepath.Join(d.Root, OwnDir, d.Name+suffix) }

// Read looks at the disk.
func (d Disk) Read() rules.Data {
	has, err := d.Find()
	if err == nil && has.Kind == rules.HasLog {
		has.ClusterID, has.MemberID, err = idsIn(has.Log)
		if _, ofSystem := errors.AsType[*fs.PathError](err); err != nil && !ofSystem {
			has = rules.Data{Kind: rules.NoLog, Dir: has.Dir, Flaw: err.Error()}
			err = nil
		}
	}
	if err == nil && (has.Kind == rules.HasLog || has.Kind == rules.NoLog) {
		has.RanAlone, has.Allowed, err = readAlone(has, d.Peer)
	}
	if err != nil {
		return rules.Data{Kind: rules.Unreadable, Dir: has.Dir, Flaw: err.Error()}
	}
	return has
}

// Find tells what kind of data there is.
func (d Disk) Find() (rules.Data, error) {
	has := rules.Data{Dir: filepath.Join(d.Home(), "data")}
	inHome, err := namesIn(d.Home())
	switch {
	case err != nil:
		return has, err
	case slices.Contains(inHome, "member"):
		has.Dir = d.Home()
	case len(inHome) == 0 && d.Name != rules.CoordinatorName && isUnmounted(d.Home()):
		return rules.Data{Kind: rules.Unmounted, Dir: d.Home()}, nil
	}
	inDir, err := namesIn(has.Dir)
	if err != nil {
		return has, err
	}
	logDir := filepath.Join(MemberDir(has), "wal")
	logs, err := namesIn(logDir)
	if err != nil {
		return has, err
	}
	logs = slices.DeleteFunc(logs, func(name string) bool { return !strings.HasSuffix(name, ".wal") })
	switch {
	case len(logs) > 0:
		has.Kind = rules.HasLog
		has.Log = filepath.Join(logDir, slices.Max(logs))
		has.Unused = slices.Contains(inDir, newMarker) && lacksCommit(has.Log)
	case slices.Contains(inDir, newMarker):
		has.Starting = true
	case slices.Contains(inDir, "member"):
		has.Kind = rules.NoLog
		has.Flaw = logDir + " has none"
	}
	return has, nil
}

// Unwritable returns the directory that holds the data, or in which it would be
// created, if this process lacks the permission to write there.
func (d Disk) Unwritable(has rules.Data) string {
	if has.Kind == rules.Unmounted { // a file in it would make it look mounted
		return ""
	}
	dirs := []string{has.Dir, d.Home(), d.Root}
	i := slices.IndexFunc(dirs, fileutil.Exist)
	if i >= 0 && errors.Is(fileutil.IsDirWriteable(dirs[i]), fs.ErrPermission) {
		return dirs[i]
	}
	return ""
}

// Free returns the bytes that are left where the server's data is, or will be.
func (d Disk) Free() uint64 {
	has, _ := d.Find() // The directory is right even after an error.
	for _, path := range []string{has.Dir, d.Home(), d.Root} {
		if dir, err := os.Open(path); err == nil {
			defer func() { _ = dir.Close() }()
			return space.OnDisk(dir)
		}
	}
	return 0
}

// MemberDir returns the directory that holds all of etcd's files.
func MemberDir(has rules.Data) string { return filepath.Join(has.Dir, "member") }

// namesIn lists a directory that need not exist.
func namesIn(dir string) ([]string, error) {
	names, err := fileutil.ReadDir(dir)
	if errors.Is(err, fs.ErrNotExist) {
		return nil, nil
	}
	return names, err
}

// isUnmounted reports whether an empty dir exists, but is no mount point. A link
// that leads nowhere counts too.
func isUnmounted(dir string) bool {
	_, err := os.Lstat(dir)
	return err == nil && !isMountPoint(dir)
}

// Prepare makes etcd's directory ready for a server without data. It leaves a
// marker, which tells what an interrupted start leaves from data that has lost its log.
func (d Disk) Prepare(has rules.Data) error {
	if !fileutil.Exist(d.Home()) {
		// An empty home would look like a disk that is not mounted.
		if err := durable.MkdirAll(filepath.Join(d.OwnFile(".new"), "data")); err != nil {
			return err
		}
		if err := durable.Rename(d.OwnFile(".new"), d.Home()); err != nil {
			return err
		}
	}
	if err := durable.MkdirAll(has.Dir); err != nil {
		return err
	}
	if has.Starting {
		if err := Discard(has); err != nil {
			return err
		}
	}
	return errors.Join(EndAlone(has), servicefile.WritePrivate(filepath.Join(has.Dir, newMarker), nil, 0o600))
}

// Settle removes the marker of Prepare, once the log has a commit.
func Settle(has rules.Data) error { return durable.Remove(filepath.Join(has.Dir, newMarker)) }

// MarkAlone records that the server runs as the only voter. If the operator has allowed
// that, peer is its address, which keeps a clone from inheriting the permission.
func MarkAlone(has rules.Data, peer string) error {
	return servicefile.WritePrivate(filepath.Join(has.Dir, aloneMarker), []byte(peer), 0o600)
}

func readAlone(has rules.Data, peer string) (ranAlone, allowed bool, err error) {
	text, err := os.ReadFile(filepath.Join(has.Dir, aloneMarker))
	if errors.Is(err, fs.ErrNotExist) {
		return false, false, nil
	}
	return true, string(text) == peer, err
}

// EndAlone removes the marker durably. A marker that reappeared after a power failure
// would keep a permission that has ended.
func EndAlone(has rules.Data) error { return durable.Remove(filepath.Join(has.Dir, aloneMarker)) }

// MoveAside renames the data, and returns its new path. It stays in etcd's
// directory, which may be a mount point.
func MoveAside(has rules.Data) (string, error) {
	for when := time.Now().UTC(); ; when = when.Add(time.Second) {
		if to := filepath.Join(has.Dir, asidePrefix+when.Format(asideTime)); !fileutil.Exist(to) {
			return to, durable.Rename(MemberDir(has), to)
		}
	}
}

// Asides returns the paths of the directories that MoveAside has left.
func (d Disk) Asides() (paths []string) {
	for _, dir := range []string{d.Home(), filepath.Join(d.Home(), "data")} {
		names, _ := namesIn(dir) // Read reports a failure
		for _, name := range names {
			if strings.HasPrefix(name, asidePrefix) {
				paths = append(paths, filepath.Join(dir, name))
			}
		}
	}
	return paths
}

// SetAsideAt returns the time in the name of a directory that MoveAside has left. It is
// zero if the directory was renamed.
func SetAsideAt(aside string) time.Time {
	when, _ := time.Parse(asideTime, strings.TrimPrefix(filepath.Base(aside), asidePrefix))
	return when
}

// BringBack makes a directory that was set aside the server's data again. The server
// must have no data. BringBack removes the markers in the parent directory, which
// described other data.
func BringBack(aside string) error {
	has := rules.Data{Dir: filepath.Dir(aside)}
	if err := errors.Join(EndAlone(has), Settle(has)); err != nil {
		return err
	}
	return durable.Rename(aside, MemberDir(has))
}

// Discard deletes the data. It renames it first, so that a crash leaves no part.
func Discard(has rules.Data) error {
	trash := filepath.Join(has.Dir, discarded)
	if err := os.RemoveAll(trash); err != nil {
		return err
	}
	if err := durable.Rename(MemberDir(has), trash); err != nil && !errors.Is(err, fs.ErrNotExist) {
		return err
	}
	return os.RemoveAll(trash)
}
