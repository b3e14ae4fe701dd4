package snapshot

import (
	"bufio"
	"bytes"
	"cmp"
	"context"
	"io"
	"iter"
	"os"
	"slices"
	"sort"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/grpc"
	"google.golang.org/protobuf/encoding/protodelim"

	"github.com/metaetcd/metaetcd/internal/format"
)

// table serves Range, and no other method, from a file of sorted pairs.
type table struct {
	pb.KVClient
	file     *os.File
	revision int64
	blocks   []block
	end      block // without a key
	filled   int64 // the bytes of the last block's pairs

	// database, if not nil, has the pairs. Those in file then have only a reference as their value.
	database *inPlace
}

// block locates a pair. A table has one for every blockBytes of pairs.
type block struct {
	key    []byte
	offset int64
	index  int64 // the number of pairs before it
}

const blockBytes = 256 << 10

// create creates the table's file in dir.
func (t *table) create(dir string) (err error) {
	if t.file, err = os.CreateTemp(dir, "metaetcd-restored-*"); err == nil {
		_ = os.Remove(t.file.Name()) // so that a killed process leaves nothing
	}
	return err
}

func (t *table) close() error {
	if t.database != nil {
		t.database.close()
	}
	err := t.file.Close()
	_ = os.Remove(t.file.Name()) // for systems that cannot unlink an open file
	return err
}

// reserve makes room for size bytes behind the others, which stand for a pair of
// pairBytes, and returns their offset.
func (t *table) reserve(key []byte, size, pairBytes int64) (offset int64) {
	offset = t.end.offset
	if len(t.blocks) == 0 || t.filled >= blockBytes {
		t.blocks = append(t.blocks, block{key, offset, t.end.index})
		t.filled = 0
	}
	t.filled += pairBytes
	t.end.offset += size
	t.end.index++
	return offset
}

func (t *table) readPair(in *bufio.Reader) (*mvccpb.KeyValue, error) {
	kv := &mvccpb.KeyValue{}
	err := protodelim.UnmarshalOptions{MaxSize: -1}.UnmarshalFrom(in, kv)
	if err == nil && t.database != nil {
		kv, _, err = t.database.load(kv.Value)
	}
	return kv, err
}

// userPairs yields the user keys of all blocks. order returns the i-th block to read.
func (t *table) userPairs(ctx context.Context, order func(i int) int) iter.Seq2[*mvccpb.KeyValue, error] {
	return func(yield func(*mvccpb.KeyValue, error) bool) {
		bounds := append(slices.Clip(t.blocks), t.end)
		in := bufio.NewReaderSize(nil, 8*blockBytes) // A pair that fits is decoded in place.
		for i := range t.blocks {
			start, end := bounds[order(i)], bounds[order(i)+1]
			in.Reset(io.NewSectionReader(t.file, start.offset, end.offset-start.offset))
			for range end.index - start.index {
				kv, err := t.readPair(in)
				if err := cmp.Or(err, ctx.Err()); err != nil {
					yield(nil, err)
					return
				}
				if string(kv.Key) >= format.FirstUserKey && !yield(kv, nil) {
					return
				}
			}
		}
	}
}

// scan calls visit with the pairs from key on, until that returns false. It
// returns the number of pairs before key.
func (t *table) scan(key []byte, visit func(*mvccpb.KeyValue) bool) (before int64, err error) {
	var start block
	if i := sort.Search(len(t.blocks), func(i int) bool { return bytes.Compare(t.blocks[i].key, key) > 0 }); i > 0 {
		start = t.blocks[i-1]
	}
	in := bufio.NewReaderSize(io.NewSectionReader(t.file, start.offset, t.end.offset-start.offset), blockBytes)
	before = start.index
	for range t.end.index - start.index {
		kv, err := t.readPair(in)
		if err != nil {
			return 0, err
		}
		if bytes.Compare(kv.Key, key) < 0 {
			before++
		} else if !visit(kv) {
			break
		}
	}
	return before, nil
}

// Range implements pb.KVClient. It neither sorts nor filters.
func (t *table) Range(ctx context.Context, req *pb.RangeRequest, _ ...grpc.CallOption) (*pb.RangeResponse, error) {
	switch {
	case ctx.Err() != nil:
		return nil, ctx.Err()
	case req.Revision > t.revision:
		return nil, rpctypes.ErrGRPCFutureRev
	case req.Revision > 0 && req.Revision < t.revision:
		return nil, rpctypes.ErrGRPCCompacted
	}
	end, upTo := req.RangeEnd, t.end.index
	if len(end) == 0 {
		end = append(bytes.Clone(req.Key), 0)
	}
	unbounded := bytes.Equal(end, []byte{0})
	if !unbounded {
		var err error
		if upTo, err = t.scan(end, func(*mvccpb.KeyValue) bool { return false }); err != nil {
			return nil, err
		}
	}
	resp := &pb.RangeResponse{Header: &pb.ResponseHeader{Revision: t.revision}}
	before, err := t.scan(req.Key, func(kv *mvccpb.KeyValue) bool {
		if req.CountOnly || !unbounded && bytes.Compare(kv.Key, end) >= 0 {
			return false
		}
		if resp.More = req.Limit > 0 && int64(len(resp.Kvs)) == req.Limit; resp.More {
			return false
		}
		if req.KeysOnly {
			kv.Value = nil
		}
		resp.Kvs = append(resp.Kvs, kv)
		return true
	})
	resp.Count = max(0, upTo-before)
	return resp, err
}
