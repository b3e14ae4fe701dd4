package snapshot

import (
	"crypto/sha256"
	"errors"
	"fmt"
	"maps"
	"os"
	"sync"
	"time"

	"go.etcd.io/etcd/api/v3/mvccpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/server/v3/storage/mvcc"
	"go.etcd.io/etcd/server/v3/storage/schema"
	"google.golang.org/protobuf/proto"

	"github.com/metaetcd/metaetcd/cmd/metaetcd/internal/cutover"
	"github.com/metaetcd/metaetcd/internal/format"
	"github.com/metaetcd/metaetcd/internal/syncutil"
)

// mirror is an unfinished snapshot that a watch keeps current. etcd's key bucket is ordered
// by revision, so an event appends its pair, and removes the pair that it replaces. Later
// pairs reuse the freed pages.
//
// The watch begins before the keys are read, and both fill the file at the same time. A
// key's last event gives its state. A key without events has not changed since the watch
// began, so the pair that was read is right. A mirror is safe for concurrent use.
type mirror struct {
	snap     *Snapshot
	advanced chan struct{} // gets a value after each response of the watch
	expiries cutover.Expiries

	mu        sync.Mutex
	w         *writer
	index     map[keyHash]entry // until the keys are loaded, deleted keys have a zero entry
	revision  int64             // up to which all events have been received
	lastEvent mvcc.Revision
	loadedAt  int64 // no key was read at a later revision; 0 until all are in the file
	sealed    bool  // the file takes no more events
	changes   changes
	events    int64
}

// keyHash stands for a key in the index, whose size then does not depend on the keys' lengths.
type keyHash [16]byte

func hashOf(key []byte) keyHash {
	sum := sha256.Sum256(key)
	return keyHash(sum[:])
}

// entry describes a pair in the file.
type entry struct {
	at      mvcc.Revision
	version int64 // 0 if the key does not exist
	lease   int64
}

// changes summarizes events, to tell whether clients are still writing.
type changes struct {
	write     *clientv3.Event           // the last event that no lease's expiry can explain
	writtenAt time.Time                 // when it was received
	byLease   map[int64]*clientv3.Event // a delete of one of each lease's keys
}

// clientWrite returns an event that a client has caused, or nil. live holds the leases
// that were live at some time after the events.
func (c changes) clientWrite(live map[int64]int64) *clientv3.Event {
	for id, deleted := range c.byLease {
		if _, ok := live[id]; ok {
			return deleted
		}
	}
	return c.write
}

// errIncomplete reports evidence that the file lacks a change.
var errIncomplete = errors.New("the watch has not delivered every change")

// newMirror creates an empty file in dir, for a watch that begins after a revision.
func newMirror(dir string, revision int64) (*mirror, error) {
	file, err := os.CreateTemp(dir, tempPattern)
	if err != nil {
		return nil, err
	}
	snap := &Snapshot{file: file}
	w, err := newWriter(file.Name())
	if err != nil {
		return nil, errors.Join(err, snap.Close())
	}
	return &mirror{
		snap:     snap,
		advanced: make(chan struct{}, 1),
		w:        w,
		index:    map[keyHash]entry{},
		revision: revision,
		changes:  changes{byLease: map[int64]*clientv3.Event{}},
	}, nil
}

// discard removes the file. No other call may be running.
func (m *mirror) discard() {
	m.w.close()
	_ = m.snap.Close()
}

// load adds a pair from before the watch began, as the key bucket stores it.
func (m *mirror) load(revision, pair []byte) error {
	kv := &mvccpb.KeyValue{}
	if err := proto.Unmarshal(pair, kv); err != nil {
		return err
	}
	key := hashOf(kv.Key)
	m.mu.Lock()
	defer m.mu.Unlock()
	if _, changed := m.index[key]; changed {
		return nil
	}
	m.index[key] = entry{at: mvcc.BytesToRev(revision), version: kv.Version, lease: kv.Lease}
	return m.w.put(schema.Key.Name(), revision, pair)
}

// loaded records that all keys have been loaded, and that none was read after a revision.
func (m *mirror) loaded(revision int64) {
	m.mu.Lock()
	defer m.mu.Unlock()
	m.loadedAt = revision
	maps.DeleteFunc(m.index, func(_ keyHash, e entry) bool { return e.version == 0 })
}

// receive applies a response of the watch.
func (m *mirror) receive(resp clientv3.WatchResponse) error {
	m.mu.Lock()
	defer m.mu.Unlock()
	defer syncutil.Wake(m.advanced)
	if resp.IsProgressNotify() { // some revisions have no event
		return m.advance(resp.Header.Revision)
	}
	for _, e := range resp.Events {
		if err := m.advance(e.Kv.ModRevision); err != nil {
			return err
		}
		if err := m.apply(e); err != nil {
			return err
		}
	}
	return nil
}

// advance fails at a cut, where a recovery changes keys without events.
func (m *mirror) advance(to int64) error {
	if to-m.revision >= format.CutGap/2 {
		return fmt.Errorf("%w: a recovery has raised the revision from %d to %d", errIncomplete, m.revision, to)
	}
	m.revision = max(m.revision, to)
	return nil
}

func (m *mirror) apply(e *clientv3.Event) error {
	key := hashOf(e.Kv.Key)
	old := m.index[key]
	deleted := e.Type == clientv3.EventTypeDelete
	m.events++
	if deleted && old.lease != 0 && m.expiries.MayExpireBy(old.lease, time.Now()) {
		m.changes.byLease[old.lease] = e
	} else {
		m.changes.write = e
		m.changes.writtenAt = time.Now()
	}
	if m.sealed {
		return nil
	}

	knowsOld := m.loadedAt != 0 && e.Kv.ModRevision > m.loadedAt
	followsOld := e.Kv.Version == old.version+1
	if deleted {
		followsOld = old.version != 0
	}
	if knowsOld && !followsOld {
		return fmt.Errorf("%w before the %s", errIncomplete, describe(e))
	}
	if old.version != 0 {
		if err := m.w.remove(old.at); err != nil {
			return err
		}
	}
	switch {
	case !deleted:
		return m.append(key, e.Kv)
	case m.loadedAt == 0:
		m.index[key] = entry{}
	default:
		delete(m.index, key)
	}
	return nil
}

// append adds the pair of an event.
func (m *mirror) append(key keyHash, kv *mvccpb.KeyValue) error {
	if m.lastEvent.Main == kv.ModRevision {
		m.lastEvent.Sub++
	} else {
		m.lastEvent = mvcc.Revision{Main: kv.ModRevision}
	}
	pair, err := proto.Marshal(kv)
	if err != nil {
		return err
	}
	m.index[key] = entry{at: m.lastEvent, version: kv.Version, lease: kv.Lease}
	return m.w.put(schema.Key.Name(), mvcc.RevToBytes(m.lastEvent, mvcc.NewRevBytes()), pair)
}

func describe(e *clientv3.Event) string {
	return fmt.Sprintf("%s of the key %.200q at revision %d", e.Type, e.Kv.Key, e.Kv.ModRevision)
}

// mirrorState is what a mirror has received.
type mirrorState struct {
	revision, keys, events int64
	writtenAt              time.Time // see changes
}

func (m *mirror) state() mirrorState {
	m.mu.Lock()
	defer m.mu.Unlock()
	return mirrorState{revision: m.revision, keys: int64(len(m.index)), events: m.events, writtenAt: m.changes.writtenAt}
}

// takeChanges returns the changes since its last call.
func (m *mirror) takeChanges() changes {
	m.mu.Lock()
	defer m.mu.Unlock()
	taken := m.changes
	m.changes = changes{byLease: map[int64]*clientv3.Event{}}
	return taken
}

// sync writes the file to disk, so that little is left to write at the cutover.
func (m *mirror) sync() (err error) {
	m.mu.Lock()
	if m.w.pending > 0 {
		err = m.w.commit()
	}
	m.mu.Unlock()
	if err != nil {
		return err
	}
	return m.snap.file.Sync()
}

// seal adds the leases and users of c, and completes the database at the revision that the
// watch has reached. Later events only count as changes.
//
// The leases of keys go on expiring in the meta cluster, and watchers that are still
// connected see those deletes. So if any key has a lease, the database gets a revision that
// the meta cluster will not reach, and those watchers find their own revision compacted.
func (m *mirror) seal(c contents) error {
	m.mu.Lock()
	defer m.mu.Unlock()
	m.sealed = true
	attached := map[int64]bool{}
	for _, e := range m.index {
		if e.lease != 0 {
			attached[e.lease] = true
		}
	}
	c.revision = m.revision
	m.snap.Keys = int64(len(m.index))
	m.snap.Revision = m.revision
	if len(attached) > 0 {
		m.snap.Revision += format.CutGap
	}
	if err := m.w.revision(m.snap.Revision); err != nil {
		return err
	}
	if err := m.w.finish(c, attached); err != nil {
		return err
	}
	return m.snap.measure()
}
