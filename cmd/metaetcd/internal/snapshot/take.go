package snapshot

import (
	"cmp"
	"context"
	"crypto/sha256"
	"encoding/binary"
	"fmt"
	"io"
	"iter"
	"maps"
	"os"
	"path/filepath"
	"slices"

	bolt "go.etcd.io/bbolt"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"go.etcd.io/etcd/server/v3/lease/leasepb"
	"go.etcd.io/etcd/server/v3/storage/mvcc"
	"go.etcd.io/etcd/server/v3/storage/schema"
	"google.golang.org/protobuf/proto"

	"github.com/metaetcd/metaetcd/cmd/metaetcd/internal/auth/authstate"
	"github.com/metaetcd/metaetcd/cmd/metaetcd/internal/cli"
)

// Snapshot is a meta cluster at one revision, in a private temporary file.
type Snapshot struct {
	Revision int64
	Keys     int64

	file *os.File
	size int64
}

// Take reads everything at one revision, which was current at some time during
// the call, and the users and roles. Clients may write and compact meanwhile. dir
// is for temporary files, including the snapshot itself, which Close removes.
func Take(ctx context.Context, from Cluster, users AuthStore, dir string) (*Snapshot, error) {
	s, err := take(ctx, from, users, dir, io.Discard)
	if err == nil {
		_ = os.Remove(s.file.Name()) // so that a killed process leaves nothing
	}
	return s, err
}

// take is Take, but keeps the file's name, and reports its progress to out.
func take(ctx context.Context, from Cluster, users AuthStore, dir string, out io.Writer) (*Snapshot, error) {
	keys, err := newCapture(ctx, from, dir, out)
	if err != nil {
		return nil, err
	}
	defer keys.close()
	c := contents{revision: keys.revision, metaCluster: keys.metaCluster, pairs: keys.pairs(ctx), keys: keys.scanned}
	// Leases have no revisions, so they are read as soon after the keys as
	// possible, before the sorting.
	if c.leases, err = Leases(ctx, from, nil); err != nil {
		return nil, err
	}
	// Users have none either. Reading them last keeps every revocation that
	// preceded a saved key.
	if c.auth, err = loadAuth(ctx, users); err != nil {
		return nil, err
	}
	return build(ctx, c, dir, out)
}

// contents is what a snapshot is to have.
type contents struct {
	revision    int64
	metaCluster uint64
	pairs       iter.Seq2[*mvccpb.KeyValue, error] // in any order
	keys        int64                              // about their number
	leases      []Lease
	auth        *authstate.State // may be nil
}

// build returns a snapshot of c. A lease of its keys that c lacks has ended.
func build(ctx context.Context, c contents, dir string, out io.Writer) (_ *Snapshot, err error) {
	s := &Snapshot{Revision: c.revision}
	if s.file, err = os.CreateTemp(dir, "metaetcd-snapshot-*"); err != nil {
		return nil, err
	}
	defer func() {
		if err != nil {
			_ = s.Close()
		}
	}()
	if err := s.fill(ctx, c, s.file.Name(), out); err != nil {
		return nil, err
	}
	info, err := s.file.Stat()
	if err != nil {
		return nil, err
	}
	s.size = info.Size()
	return s, nil
}

// Size returns the number of bytes that WriteTo writes.
func (s *Snapshot) Size() int64 { return s.size + sha256.Size }

// WriteTo writes the snapshot as etcd does: the database, then its SHA-256.
func (s *Snapshot) WriteTo(w io.Writer) (int64, error) {
	sum := sha256.New()
	n, err := io.Copy(io.MultiWriter(w, sum), io.NewSectionReader(s.file, 0, s.size))
	if err != nil {
		return n, err
	}
	m, err := w.Write(sum.Sum(nil))
	return n + int64(m), err
}

// Close removes the snapshot.
func (s *Snapshot) Close() error {
	err := s.file.Close()
	_ = os.Remove(s.file.Name()) // unless Take has
	return err
}

// sort adds the pairs of c to sorted, counts them, and returns their leases.
func (s *Snapshot) sort(c contents, sorted *byRevision, out io.Writer) (attached map[int64]bool, _ error) {
	progress := cli.NewProgress(out, "keys sorted", c.keys)
	defer progress.Done()
	attached = map[int64]bool{}
	for kv, err := range c.pairs {
		if err == nil {
			err = sorted.add(kv)
		}
		if err != nil {
			return nil, err
		}
		s.Keys++
		progress.Add(1)
		if kv.Lease != 0 {
			attached[kv.Lease] = true
		}
	}
	progress.SetTotal(s.Keys)
	return attached, nil
}

// fill writes the database.
func (s *Snapshot) fill(ctx context.Context, c contents, path string, out io.Writer) error {
	sorted := newByRevision(filepath.Dir(path))
	defer sorted.close()
	attached, err := s.sort(c, sorted, out)
	if err != nil {
		return err
	}
	// No sync is needed, because an incomplete file is never read or kept.
	db, err := bolt.Open(path, 0o600, &bolt.Options{
		NoSync:         true,
		NoGrowSync:     true,
		NoFreelistSync: true,
		FreelistType:   bolt.FreelistMapType,
	})
	if err != nil {
		return err
	}
	defer func() { _ = db.Close() }()
	w := &writer{db: db}
	defer w.rollback()
	if err := w.begin(); err != nil {
		return err
	}
	for _, b := range schema.AllBuckets {
		if _, err := w.tx.CreateBucketIfNotExists(b.Name()); err != nil {
			return err
		}
	}
	if err := w.pairs(ctx, sorted, s.Keys, out); err != nil {
		return err
	}
	if err := w.revision(s.Revision); err != nil {
		return err
	}
	if err := w.origin(c.metaCluster, s.Revision); err != nil {
		return err
	}
	for _, l := range c.leases {
		delete(attached, l.ID)
	}
	for _, id := range slices.Sorted(maps.Keys(attached)) {
		c.leases = append(c.leases, endedLease(id))
	}
	for _, l := range c.leases {
		if err := w.lease(l); err != nil {
			return err
		}
	}
	if err := w.auth(c.auth); err != nil {
		return err
	}
	if err := w.tx.Commit(); err != nil {
		return err
	}
	return db.Close()
}

// writer fills a database with sorted data, in transactions that fit in memory.
type writer struct {
	db      *bolt.DB
	tx      *bolt.Tx
	pending int    // bytes in tx
	last    []byte // the highest revision
}

const txBytes = 8 << 20

func (w *writer) begin() (err error) {
	w.tx, err = w.db.Begin(true)
	w.pending = 0
	return err
}

// rollback does nothing after a commit.
func (w *writer) rollback() {
	if w.tx != nil {
		_ = w.tx.Rollback()
	}
}

func (w *writer) put(bucket, key, value []byte) error {
	if w.pending > txBytes {
		if err := w.tx.Commit(); err != nil {
			return err
		}
		if err := w.begin(); err != nil {
			return err
		}
	}
	w.pending += len(key) + len(value)
	b := w.tx.Bucket(bucket)
	b.FillPercent = 0.9 // keys arrive in order
	return b.Put(key, value)
}

// pairs fills the key bucket with a number of keys.
func (w *writer) pairs(ctx context.Context, sorted *byRevision, keys int64, out io.Writer) error {
	progress := cli.NewProgress(out, "keys written", keys)
	defer progress.Done()
	return sorted.each(func(revision, pair []byte) error {
		w.last = revision
		progress.Add(1)
		return cmp.Or(w.put(schema.Key.Name(), revision, pair), ctx.Err())
	})
}

// revision makes the database look as if it came from an etcd at rev, compacted at
// rev. etcdutl derives the revision from the last put or delete. If no pair has that
// revision, a tombstone for a nonexistent key stands in.
func (w *writer) revision(rev int64) error {
	at := mvcc.RevToBytes(mvcc.Revision{Main: rev}, mvcc.NewRevBytes())
	if w.last == nil || mvcc.BytesToRev(w.last).Main < rev {
		none, err := proto.Marshal(&mvccpb.KeyValue{Key: []byte{0}})
		if err != nil {
			return err
		}
		const tombstone = 't'
		if err := w.put(schema.Key.Name(), append(slices.Clip(at), tombstone), none); err != nil {
			return err
		}
	}
	return w.put(schema.Meta.Name(), schema.FinishedCompactKeyName, at)
}

// lease writes a lease that restarts with its full TTL after a restore, as with
// etcd's own snapshots. Setting RemainingTTL would cap all later renewals at
// that value, unless the etcd runs with LeaseCheckpoint.
func (w *writer) lease(l Lease) error {
	value, err := proto.Marshal(&leasepb.Lease{ID: l.ID, TTL: l.TTL})
	if err != nil {
		return fmt.Errorf("lease %x: %w", l.ID, err)
	}
	return w.put(schema.Lease.Name(), binary.BigEndian.AppendUint64(nil, uint64(l.ID)), value)
}
