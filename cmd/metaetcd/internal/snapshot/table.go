package snapshot

import (
	"bufio"
	"bytes"
	"context"
	"errors"
	"io"
	"iter"
	"os"
	"sort"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc"
	"google.golang.org/protobuf/encoding/protodelim"
)

// Assemble returns a Restored with some pairs, which must be in key order, at a
// revision. leases gets the IDs that keys are attached to, and returns all
// leases. The pairs are kept in a file in dir. Unlike etcd's store, which Restore
// uses, that needs no entry in memory for each key.
func Assemble(
	pairs iter.Seq2[*mvccpb.KeyValue, error], revision int64, dir string, leases func(attached map[int64]bool) []Lease,
) (*Restored, error) {
	f, err := os.CreateTemp(dir, "metaetcd-restored-*")
	if err != nil {
		return nil, err
	}
	_ = os.Remove(f.Name()) // so that a killed process leaves nothing
	t := &table{file: f, revision: revision}
	r := &Restored{path: f.Name(), table: f, kv: clientv3.NewKVFromKVClient(t, nil), leases: map[clientv3.LeaseID]Lease{}}
	attached, err := t.fill(pairs)
	if err != nil {
		return nil, errors.Join(err, r.Close())
	}
	for _, l := range leases(attached) {
		r.leases[clientv3.LeaseID(l.ID)] = l
	}
	return r, nil
}

// table serves Range, and no other method, from a file of sorted pairs.
type table struct {
	pb.KVClient
	file     *os.File
	revision int64
	blocks   []block
	end      block // without a key
}

// block locates a pair. A table has one for every blockBytes.
type block struct {
	key    []byte
	offset int64
	index  int64 // the number of pairs before it
}

const blockBytes = 256 << 10

func (t *table) fill(pairs iter.Seq2[*mvccpb.KeyValue, error]) (attached map[int64]bool, err error) {
	w, attached := bufio.NewWriterSize(t.file, blockBytes), map[int64]bool{}
	for kv, err := range pairs {
		if err != nil {
			return nil, err
		}
		if len(t.blocks) == 0 || t.end.offset-t.blocks[len(t.blocks)-1].offset >= blockBytes {
			t.blocks = append(t.blocks, block{kv.Key, t.end.offset, t.end.index})
		}
		n, err := protodelim.MarshalTo(w, kv)
		if err != nil {
			return nil, err
		}
		t.end.offset, t.end.index = t.end.offset+int64(n), t.end.index+1
		if kv.Lease != 0 {
			attached[kv.Lease] = true
		}
	}
	return attached, w.Flush()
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
		kv := &mvccpb.KeyValue{}
		if err := (protodelim.UnmarshalOptions{MaxSize: -1}).UnmarshalFrom(in, kv); err != nil {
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
