package upgrade

import (
	"bytes"
	"context"
	"crypto/rand"
	"encoding/binary"
	"encoding/json"
	"errors"
	"fmt"
	"hash/crc32"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"time"

	bolt "go.etcd.io/bbolt"
	bolterrors "go.etcd.io/bbolt/errors"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/protobuf/proto"

	"github.com/metaetcd/metaetcd/cmd/metaetcd/internal/durable"
	"github.com/metaetcd/metaetcd/internal/etcd/request"
)

// The spool is a bbolt file: it sorts the events, commits atomically, and is
// locked against a second upgrade.
var (
	headerBucket = []byte("metaetcd-upgrade")
	eventBucket  = []byte("events") // by stamp, member and position
	stepBucket   = []byte("steps")  // by member and number
	headerKey    = []byte("header")
)

const (
	// spoolBufferBytes is about how much is read or written in one transaction.
	spoolBufferBytes = 4 << 20
	// spoolEntryBytes is what an entry counts besides its content. It bounds the
	// entries of a transaction, which bbolt inserts in quadratic time.
	spoolEntryBytes = 256
	// lockTimeout is how long a spool that another process has open is waited for.
	lockTimeout = time.Second
)

// spoolHeader describes a spool.
type spoolHeader struct {
	ID      string  `json:"id"` // random; the members' progress records name it
	Cluster uint64  `json:"cluster,string"`
	Steps   []int64 `json:"steps"`  // how many each member has, numbered from 1
	Sealed  bool    `json:"sealed"` // all steps are on disk
}

type spool struct {
	spoolHeader
	path string
	db   *bolt.DB
}

// event is a change of a user key.
type event struct {
	stamp  int64
	member int
	order  int // position of its operation in its transaction
	key    []byte
	value  []byte // as stored, with its header; empty for a delete
}

func (e event) deletes() bool { return len(e.value) == 0 }

func (e event) op() *pb.RequestOp {
	if e.deletes() {
		return deleteKey(e.key)
	}
	return request.Set(e.key, e.value)
}

// openSpool opens the spool of a meta cluster. It changes no other kind of file.
func openSpool(path string, cluster uint64, create bool) (*spool, error) {
	if _, err := os.Stat(path); !create && errors.Is(err, fs.ErrNotExist) {
		return nil, fmt.Errorf("an upgrade was interrupted, and %s does not exist: it needs its spool; %s",
			path, needSpool)
	}
	db, err := bolt.Open(path, 0o600, &bolt.Options{Timeout: lockTimeout, NoFreelistSync: true})
	if errors.Is(err, bolterrors.ErrTimeout) {
		return nil, fmt.Errorf("--spool %s: another process has the file open", path)
	}
	if err != nil {
		return nil, fmt.Errorf("--spool %s cannot be opened as a spool: %w", path, err)
	}
	s := &spool{path: path, db: db, ID: rand.Text(), Cluster: cluster}
	err = db.View(func(tx *bolt.Tx) error {
		if b := tx.Bucket(headerBucket); b != nil {
			return json.Unmarshal(b.Get(headerKey), &s.spoolHeader)
		}
		return tx.ForEach(func([]byte, *bolt.Bucket) error { return errors.New("it is another program's database") })
	})
	if err == nil && s.Cluster != cluster {
		err = errors.New("it belongs to another meta cluster")
	}
	if err != nil {
		return nil, errors.Join(fmt.Errorf("--spool %s: %w", path, err), db.Close())
	}
	return s, nil
}

// removeLeftover removes the spool of an upgrade that was interrupted after its
// last write. It leaves any other file at the path alone.
func removeLeftover(path string, cluster uint64) {
	if info, err := os.Stat(path); err != nil || info.Size() == 0 {
		return
	}
	if s, err := openSpool(path, cluster, false); err == nil {
		_ = s.remove() // the file is useless, so a failure does no harm
	}
}

func (s *spool) close() error { return s.db.Close() }

func (s *spool) remove() error { return errors.Join(s.close(), os.Remove(s.path)) }

// reset empties a spool that is not sealed.
func (s *spool) reset() error {
	return s.update(func(tx *bolt.Tx) error {
		for _, name := range [][]byte{eventBucket, stepBucket} {
			if err := tx.DeleteBucket(name); err != nil && !errors.Is(err, bolterrors.ErrBucketNotFound) {
				return err
			}
			if _, err := tx.CreateBucket(name); err != nil {
				return err
			}
		}
		return s.putHeader(tx)
	})
}

// seal marks the spool as complete. It syncs the directory first, so that the
// file survives a power failure.
func (s *spool) seal() error {
	if err := durable.SyncDir(filepath.Dir(s.path)); err != nil {
		return err
	}
	s.Sealed = true
	return s.update(s.putHeader)
}

func (s *spool) putHeader(tx *bolt.Tx) error {
	header, err := json.Marshal(s.spoolHeader)
	if err != nil {
		return err
	}
	b, err := tx.CreateBucketIfNotExists(headerBucket)
	if err != nil {
		return err
	}
	return b.Put(headerKey, header)
}

func (s *spool) update(f func(*bolt.Tx) error) error {
	if err := s.db.Update(f); err != nil {
		return fmt.Errorf("writing %s: %w", s.path, err)
	}
	return nil
}

// eachStamp calls f with the events of each stamp in [from, to], in ascending
// order. It holds no transaction during the call, so f may write to the spool.
func (s *spool) eachStamp(ctx context.Context, from, to int64, f func([]event) error) error {
	for ctx.Err() == nil {
		var stamps [][]event
		err := s.db.View(func(tx *bolt.Tx) error {
			c, size, last := tx.Bucket(eventBucket).Cursor(), 0, int64(-1)
			for k, v := c.Seek(numbers(from)); k != nil; k, v = c.Next() {
				e := decodeEvent(k, v)
				if e.stamp != last {
					if e.stamp > to || size > spoolBufferBytes {
						break
					}
					stamps, last = append(stamps, nil), e.stamp
				}
				stamps[len(stamps)-1] = append(stamps[len(stamps)-1], e)
				size += spoolEntryBytes + len(v)
			}
			return nil
		})
		if err != nil || len(stamps) == 0 {
			return err
		}
		for _, events := range stamps {
			if err := f(events); err != nil {
				return err
			}
			from = events[0].stamp + 1
		}
	}
	return ctx.Err()
}

// step reads a member's step. It is stored as a checksum, the compact flag and
// the operations.
func (s *spool) step(member int, number int64) (next step, err error) {
	err = s.db.View(func(tx *bolt.Tx) error {
		v := tx.Bucket(stepBucket).Get(numbers(int64(member), number))
		if len(v) < 16 || numberAt(v, 0) != int64(crc32.ChecksumIEEE(v[8:])) {
			return fmt.Errorf("step %d in %s is damaged: restore all members from their backups", number, s.path)
		}
		var txn pb.TxnRequest
		err := proto.Unmarshal(v[16:], &txn)
		next = step{compact: numberAt(v, 1) == 1, ops: txn.Success}
		return err
	})
	return next, err
}

// spoolWriter buffers writes to a spool. Several may be used concurrently.
type spoolWriter struct {
	spool    *spool
	buffered []spoolEntry
	bytes    int
	events   int64
}

type spoolEntry struct{ bucket, key, value []byte }

func (s *spool) writer() *spoolWriter { return &spoolWriter{spool: s} }

// addEvent keeps the order of the events that share a stamp and a member.
func (w *spoolWriter) addEvent(e event) error {
	w.events++
	value := slices.Concat(numbers(int64(e.order), int64(len(e.key))), e.key, e.value)
	return w.add(spoolEntry{eventBucket, numbers(e.stamp, int64(e.member), w.events), value})
}

func decodeEvent(k, v []byte) event {
	content, keyLen := bytes.Clone(v[16:]), numberAt(v, 1)
	return event{
		stamp: numberAt(k, 0), member: int(numberAt(k, 1)), order: int(numberAt(v, 0)),
		key: content[:keyLen:keyLen], value: content[keyLen:],
	}
}

func (w *spoolWriter) addStep(member int, number int64, s step) error {
	var compact int64
	if s.compact {
		compact = 1
	}
	v, err := proto.MarshalOptions{}.MarshalAppend(numbers(0, compact), &pb.TxnRequest{Success: s.ops})
	if err != nil {
		return err
	}
	binary.BigEndian.PutUint64(v, uint64(crc32.ChecksumIEEE(v[8:])))
	return w.add(spoolEntry{stepBucket, numbers(int64(member), number), v})
}

func (w *spoolWriter) add(e spoolEntry) error {
	w.buffered = append(w.buffered, e)
	if w.bytes += spoolEntryBytes + len(e.value); w.bytes > spoolBufferBytes {
		return w.flush()
	}
	return nil
}

func (w *spoolWriter) flush() error {
	entries := w.buffered
	w.buffered, w.bytes = nil, 0
	return w.spool.update(func(tx *bolt.Tx) error {
		for _, e := range entries {
			if err := tx.Bucket(e.bucket).Put(e.key, e.value); err != nil {
				return err
			}
		}
		return nil
	})
}

// numbers encodes non-negative numbers so that the bytes sort as they do.
func numbers(ns ...int64) (b []byte) {
	for _, n := range ns {
		b = binary.BigEndian.AppendUint64(b, uint64(n))
	}
	return b
}

func numberAt(b []byte, i int) int64 { return int64(binary.BigEndian.Uint64(b[8*i:])) }
