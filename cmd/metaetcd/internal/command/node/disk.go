package node

import (
	"errors"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"go.etcd.io/etcd/client/pkg/v3/fileutil"

	"github.com/metaetcd/metaetcd/cmd/metaetcd/internal/durable"
	"github.com/metaetcd/metaetcd/cmd/metaetcd/internal/servicefile"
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
	ownDir      = ".node" // in the node's directory
	newMarker   = "new"   // in etcd's directory, like the rest
	aloneMarker = "alone"
	asidePrefix = "aside-"
	asideTime   = "20060102T150405Z" // follows asidePrefix
	discarded   = "discarded"
)

type dataKind int

const (
	noData     dataKind = iota
	unmounted           // an empty directory where a member's disk may belong
	unreadable          // the system refuses to tell, which is not the same as finding nothing
	noLog               // data whose log is missing or broken, so that etcd cannot start on it
	hasLog
)

// data is what a server has on its disk.
type data struct {
	kind     dataKind
	dir      string // etcd's --data-dir, or the directory that is unmounted
	flaw     string // of data that is unreadable, or has no log
	starting bool   // etcd was started without data, and has no log yet

	// Data with a log has these.
	log                 string // its last file
	clusterID, memberID uint64
	unused              bool // the server is new, and has committed nothing yet

	// Data that has lost its log keeps these.
	ranAlone bool // it has started as the only voter of several listed servers, and may have writes of its own
	allowed  bool // the operator has allowed that, at this address
}

// disk is the files of one server.
type disk struct {
	root, name string
	peer       string // the server's URL
}

func (d disk) home() string { return filepath.Join(d.root, d.name) }

func (d disk) own(suffix string) string { return filepath.Join(d.root, ownDir, d.name+suffix) }

// read looks at the disk.
func (d disk) read() data {
	has, err := d.find()
	if err == nil && has.kind == hasLog {
		has.clusterID, has.memberID, err = idsIn(has.log)
		if _, ofSystem := errors.AsType[*fs.PathError](err); err != nil && !ofSystem {
			has = data{kind: noLog, dir: has.dir, flaw: err.Error()}
			err = nil
		}
	}
	if err == nil && (has.kind == hasLog || has.kind == noLog) {
		has.ranAlone, has.allowed, err = has.readAlone(d.peer)
	}
	if err != nil {
		return data{kind: unreadable, dir: has.dir, flaw: err.Error()}
	}
	return has
}

// find tells what kind of data there is.
func (d disk) find() (data, error) {
	has := data{dir: filepath.Join(d.home(), "data")}
	inHome, err := namesIn(d.home())
	switch {
	case err != nil:
		return has, err
	case slices.Contains(inHome, "member"):
		has.dir = d.home()
	case len(inHome) == 0 && d.name != coordinatorName && isUnmounted(d.home()):
		return data{kind: unmounted, dir: d.home()}, nil
	}
	inDir, err := namesIn(has.dir)
	if err != nil {
		return has, err
	}
	logDir := filepath.Join(has.member(), "wal")
	logs, err := namesIn(logDir)
	if err != nil {
		return has, err
	}
	logs = slices.DeleteFunc(logs, func(name string) bool { return !strings.HasSuffix(name, ".wal") })
	switch {
	case len(logs) > 0:
		has.kind = hasLog
		has.log = filepath.Join(logDir, slices.Max(logs))
		has.unused = slices.Contains(inDir, newMarker) && lacksCommit(has.log)
	case slices.Contains(inDir, newMarker):
		has.starting = true
	case slices.Contains(inDir, "member"):
		has.kind = noLog
		has.flaw = logDir + " has none"
	}
	return has, nil
}

// unwritable returns the directory that holds the data, or in which it would be
// created, if this process lacks the permission to write there.
func (d disk) unwritable(has data) string {
	if has.kind == unmounted { // a file in it would make it look mounted
		return ""
	}
	dirs := []string{has.dir, d.home(), d.root}
	i := slices.IndexFunc(dirs, fileutil.Exist)
	if i >= 0 && errors.Is(fileutil.IsDirWriteable(dirs[i]), fs.ErrPermission) {
		return dirs[i]
	}
	return ""
}

// member returns the directory that holds all of etcd's files.
func (d data) member() string { return filepath.Join(d.dir, "member") }

// isGone reports whether the files on which an etcd was started have vanished.
func (d data) isGone() bool { return d.kind == unmounted || d.kind == noData && !d.starting }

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

// prepare makes etcd's directory ready for a server without data. It leaves a
// marker, which tells what an interrupted start leaves from data that has lost its log.
func (d disk) prepare(has data) error {
	if !fileutil.Exist(d.home()) {
		// An empty home would look like a disk that is not mounted.
		if err := durable.MkdirAll(filepath.Join(d.own(".new"), "data")); err != nil {
			return err
		}
		if err := durable.Rename(d.own(".new"), d.home()); err != nil {
			return err
		}
	}
	if err := durable.MkdirAll(has.dir); err != nil {
		return err
	}
	if has.starting {
		if err := has.discard(); err != nil {
			return err
		}
	}
	return errors.Join(has.endAlone(), servicefile.WritePrivate(filepath.Join(has.dir, newMarker), nil, 0o600))
}

// settle removes the marker of prepare, once the log has a commit.
func (d data) settle() error { return durable.Remove(filepath.Join(d.dir, newMarker)) }

// markAlone records that the server runs as the only voter. If the operator has allowed
// that, peer is its address, which keeps a clone from inheriting the permission.
func (d data) markAlone(peer string) error {
	return servicefile.WritePrivate(filepath.Join(d.dir, aloneMarker), []byte(peer), 0o600)
}

func (d data) readAlone(peer string) (ranAlone, allowed bool, err error) {
	text, err := os.ReadFile(filepath.Join(d.dir, aloneMarker))
	if errors.Is(err, fs.ErrNotExist) {
		return false, false, nil
	}
	return true, string(text) == peer, err
}

// endAlone removes the marker durably. A marker that reappeared after a power failure
// would keep a permission that has ended.
func (d data) endAlone() error { return durable.Remove(filepath.Join(d.dir, aloneMarker)) }

// moveAside renames the data, and returns its new path. It stays in etcd's
// directory, which may be a mount point.
func (d data) moveAside() (string, error) {
	for when := time.Now().UTC(); ; when = when.Add(time.Second) {
		if to := filepath.Join(d.dir, asidePrefix+when.Format(asideTime)); !fileutil.Exist(to) {
			return to, durable.Rename(d.member(), to)
		}
	}
}

// asides returns the paths of the directories that moveAside has left.
func (d disk) asides() (paths []string) {
	for _, dir := range []string{d.home(), filepath.Join(d.home(), "data")} {
		names, _ := namesIn(dir) // read reports a failure
		for _, name := range names {
			if strings.HasPrefix(name, asidePrefix) {
				paths = append(paths, filepath.Join(dir, name))
			}
		}
	}
	return paths
}

// bringBack makes a directory that was set aside the server's data again. The server
// must have no data. bringBack removes the markers in the parent directory, which
// described other data.
func bringBack(aside string) error {
	has := data{dir: filepath.Dir(aside)}
	if err := errors.Join(has.endAlone(), has.settle()); err != nil {
		return err
	}
	return durable.Rename(aside, has.member())
}

// discard deletes the data. It renames it first, so that a crash leaves no part.
func (d data) discard() error {
	trash := filepath.Join(d.dir, discarded)
	if err := os.RemoveAll(trash); err != nil {
		return err
	}
	if err := durable.Rename(d.member(), trash); err != nil && !errors.Is(err, fs.ErrNotExist) {
		return err
	}
	return os.RemoveAll(trash)
}
