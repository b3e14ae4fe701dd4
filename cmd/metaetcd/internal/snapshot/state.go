package snapshot

import (
	"context"
	"encoding/binary"
	"hash/crc32"
	"iter"

	"go.etcd.io/etcd/api/v3/mvccpb"
	"go.etcd.io/etcd/server/v3/storage/mvcc"
	"go.etcd.io/etcd/server/v3/storage/schema"
	"google.golang.org/protobuf/proto"
)

// ordered calls f with each pair as etcd's key bucket stores it, in revision
// order. Pairs of the same revision are sorted by key, because only the
// original etcd knows their order.
func ordered(
	pairs iter.Seq2[*mvccpb.KeyValue, error], dir string, budget int, f func(revision, pair []byte) error,
) error {
	s := sorter{dir: dir, budget: budget}
	defer s.close()
	for kv, err := range pairs {
		if err != nil {
			return err
		}
		stored, err := proto.Marshal(kv)
		if err != nil {
			return err
		}
		if err := s.add(append(binary.BigEndian.AppendUint64(nil, uint64(kv.ModRevision)), kv.Key...), stored); err != nil {
			return err
		}
	}
	var at mvcc.Revision
	return s.each(func(key, stored []byte) error {
		if rev := int64(binary.BigEndian.Uint64(key)); rev == at.Main {
			at.Sub++
		} else {
			at = mvcc.Revision{Main: rev}
		}
		return f(mvcc.RevToBytes(at, mvcc.NewRevBytes()), stored)
	})
}

// Hash returns the hash of the state at revision, as HashKV computes it on an
// etcd compacted at that revision. dir is for temporary files.
func Hash(ctx context.Context, from Getter, revision int64, dir string) (uint32, error) {
	return HashPairs(Pairs(ctx, from, revision), dir)
}

// HashCurrent is like Hash, but chooses the revision as Take does, so that
// compaction cannot make it fail.
func HashCurrent(ctx context.Context, from Cluster, dir string) (hash uint32, revision int64, err error) {
	c, err := newCapture(ctx, from, dir)
	if err != nil {
		return 0, 0, err
	}
	defer c.close()
	hash, err = HashPairs(c.pairs(ctx), dir)
	return hash, c.revision, err
}

// HashPairs is like Hash, but takes the pairs, in any order.
func HashPairs(pairs iter.Seq2[*mvccpb.KeyValue, error], dir string) (uint32, error) {
	h := crc32.New(crc32.MakeTable(crc32.Castagnoli))
	h.Write(schema.Key.Name())
	err := ordered(pairs, dir, sorterBudget, func(revision, pair []byte) error {
		h.Write(revision)
		h.Write(pair)
		return nil
	})
	return h.Sum32(), err
}
