package snapshot

import (
	"context"
	"encoding/binary"
	"hash/crc32"
	"io"
	"iter"

	"go.etcd.io/etcd/api/v3/mvccpb"
	"go.etcd.io/etcd/server/v3/storage/mvcc"
	"go.etcd.io/etcd/server/v3/storage/schema"
	"google.golang.org/protobuf/proto"

	"github.com/metaetcd/metaetcd/internal/service"
)

// byRevision sorts pairs as etcd's key bucket does. Pairs of the same revision are
// sorted by key, because only the original etcd knows their order.
type byRevision struct{ records sorter }

func newByRevision(dir string) *byRevision {
	return &byRevision{sorter{dir: dir, budget: sorterBudget}}
}

func (s *byRevision) close() { s.records.close() }

func (s *byRevision) add(kv *mvccpb.KeyValue) error {
	stored, err := proto.Marshal(kv)
	if err != nil {
		return err
	}
	return s.records.add(append(binary.BigEndian.AppendUint64(nil, uint64(kv.ModRevision)), kv.Key...), stored)
}

// each calls f with each pair as the bucket stores it. Only close may be called afterwards.
func (s *byRevision) each(f func(revision, pair []byte) error) error {
	var at mvcc.Revision
	return s.records.each(func(key, stored []byte) error {
		if rev := int64(binary.BigEndian.Uint64(key)); rev == at.Main {
			at.Sub++
		} else {
			at = mvcc.Revision{Main: rev}
		}
		return f(mvcc.RevToBytes(at, mvcc.NewRevBytes()), stored)
	})
}

// Hash returns the hash of the state at a positive revision, as HashKV computes it on an
// etcd compacted at that revision. dir is for temporary files.
func Hash(ctx context.Context, from service.Scannable, revision int64, dir string) (uint32, error) {
	sorted := newByRevision(dir)
	defer sorted.close()
	if err := scanMembers(ctx, from, revision, io.Discard, sorted.add); err != nil {
		return 0, err
	}
	return sorted.hash()
}

// HashCurrent is like Hash, but chooses the revision as Take does, so that
// compaction cannot make it fail.
func HashCurrent(ctx context.Context, from Cluster, dir string) (hash uint32, revision int64, err error) {
	c, err := newCapture(ctx, from, dir, io.Discard)
	if err != nil {
		return 0, 0, err
	}
	defer c.close()
	hash, err = HashPairs(c.pairs(ctx), dir)
	return hash, c.revision, err
}

// HashPairs is like Hash, but takes the pairs, in any order.
func HashPairs(pairs iter.Seq2[*mvccpb.KeyValue, error], dir string) (uint32, error) {
	sorted := newByRevision(dir)
	defer sorted.close()
	for kv, err := range pairs {
		if err == nil {
			err = sorted.add(kv)
		}
		if err != nil {
			return 0, err
		}
	}
	return sorted.hash()
}

func (s *byRevision) hash() (uint32, error) {
	h := crc32.New(crc32.MakeTable(crc32.Castagnoli))
	h.Write(schema.Key.Name())
	err := s.each(func(revision, pair []byte) error {
		h.Write(revision)
		h.Write(pair)
		return nil
	})
	return h.Sum32(), err
}
