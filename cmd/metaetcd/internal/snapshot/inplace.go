package snapshot

import (
	"bufio"
	"bytes"
	"cmp"
	"context"
	"encoding/binary"
	"errors"
	"os"

	bolt "go.etcd.io/bbolt"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"go.etcd.io/etcd/server/v3/storage/mvcc"
	"go.etcd.io/etcd/server/v3/storage/schema"
	"google.golang.org/protobuf/encoding/protodelim"
	"google.golang.org/protobuf/proto"
)

// inPlace serves the pairs of a database that is a temporary copy already. Its table holds
// only references, so the two take little more space than the database, instead of twice.
type inPlace struct {
	db   *bolt.DB
	path string
}

// revisions passes the records of a key bucket to visit. visit may retain kv.
type revisions func(visit func(revision []byte, kv *mvccpb.KeyValue) error) error

// reference encodes a revision in a few bytes.
func reference(revision []byte) []byte {
	at := mvcc.BytesToRev(revision)
	return binary.AppendVarint(binary.AppendVarint(nil, at.Main), at.Sub)
}

func referencedRevision(ref []byte) mvcc.Revision {
	main, n := binary.Varint(ref)
	sub, _ := binary.Varint(ref[n:])
	return mvcc.Revision{Main: main, Sub: sub}
}

// load returns the write to which a reference leads.
func (p *inPlace) load(ref []byte) (kv *mvccpb.KeyValue, deleted bool, err error) {
	kv = &mvccpb.KeyValue{}
	wanted := mvcc.RevToBytes(referencedRevision(ref), mvcc.NewRevBytes())
	err = p.db.View(func(tx *bolt.Tx) error {
		found, value := tx.Bucket(schema.Key.Name()).Cursor().Seek(wanted)
		if !bytes.HasPrefix(found, wanted) { // A tombstone has a suffix.
			return errors.New("the snapshot is damaged: its branch pages do not lead to its records")
		}
		deleted = mvcc.IsTombstone(found)
		return proto.Unmarshal(value, kv)
	})
	return kv, deleted, err
}

func (p *inPlace) keyOf(ref []byte) ([]byte, error) {
	kv, _, err := p.load(ref)
	return kv.Key, err
}

func (p *inPlace) close() {
	_ = p.db.Close()
	_ = os.Remove(p.path) // for systems that cannot unlink an open file
}

// assemble is Assemble for the database's own writes. The result needs p until it is closed.
func (p *inPlace) assemble(
	ctx context.Context, all revisions, revision int64, dir string, leases func(attached map[int64]int) []Lease,
) (*Restored, error) {
	writes := &sorter{dir: dir, budget: sorterBudget, keyOf: p.keyOf}
	defer writes.close()
	err := all(func(revision []byte, kv *mvccpb.KeyValue) error { return writes.add(kv.Key, reference(revision)) })
	if err != nil {
		return nil, err
	}
	t := &table{revision: revision, database: p}
	if err := t.create(dir); err != nil {
		return nil, err
	}
	out := bufio.NewWriterSize(t.file, blockBytes)
	attached := map[int64]int{}
	isLater := func(a, b []byte) bool { return referencedRevision(a).GreaterThan(referencedRevision(b)) }
	err = writes.eachLatest(ctx, isLater, func(key, ref []byte) error {
		kv, deleted, err := p.load(ref)
		if err != nil || deleted {
			return err
		}
		if kv.Lease != 0 {
			attached[kv.Lease]++
		}
		size, err := protodelim.MarshalTo(out, &mvccpb.KeyValue{Value: ref})
		t.reserve(key, int64(size), int64(proto.Size(kv)))
		return err
	})
	if err := cmp.Or(err, out.Flush()); err != nil {
		_ = t.close()
		return nil, err
	}
	return newRestored(t, leases(attached)), nil
}
