// Package etcdfake is an in-memory etcd for tests. It implements the KV service
// with etcd's rules for transactions, versions and revisions, and can inject
// faults. It tracks which leases exist but never expires them. Past revisions
// can be read and watched only after KeepHistory or Dial.
package etcdfake

import (
	"maps"
	"slices"
	"sync"
	"sync/atomic"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	"github.com/metaetcd/metaetcd/internal/etcd/request"
	"github.com/metaetcd/metaetcd/internal/keyspace"
)

// etcd's default limits.
const (
	maxTxnOps       = 128
	maxRequestBytes = 1.5 * 1024 * 1024
)

// Server is one etcd cluster. It is safe for concurrent use; every request is atomic.
type Server struct {
	// DBSize and Quota are what Status reports. They limit nothing.
	DBSize, Quota atomic.Int64

	id      uint64
	version atomic.Value // string

	mu        sync.Mutex
	down      bool
	full      bool
	rev       int64
	compacted int64
	restored  int64    // earlier revisions cannot be read, as if they were compacted
	keys      []string // sorted
	kvs       map[string]*mvccpb.KeyValue
	leases    map[int64]bool
	watchers  []func(rev int64, events []*mvccpb.Event)
	history   *history // nil until KeepHistory
}

// Snapshot is a Server's data at one revision.
type Snapshot struct {
	rev  int64
	keys []string
	kvs  map[string]*mvccpb.KeyValue
}

// New returns an empty etcd whose responses carry clusterID.
func New(clusterID uint64) *Server {
	s := &Server{id: clusterID}
	s.Wipe()
	return s
}

// Wipe deletes all data. The cluster ID stays, as it does when etcd restarts
// with the same flags on an empty data directory.
func (s *Server) Wipe() {
	s.Restore(Snapshot{rev: 1})
}

// Save returns a snapshot of the server's data.
func (s *Server) Save() Snapshot {
	s.mu.Lock()
	defer s.mu.Unlock()
	return Snapshot{rev: s.rev, keys: slices.Clone(s.keys), kvs: maps.Clone(s.kvs)}
}

// Restore replaces the server's data with a snapshot and discards its history.
func (s *Server) Restore(from Snapshot) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.rev, s.compacted, s.keys, s.kvs = from.rev, 0, slices.Clone(from.keys), maps.Clone(from.kvs)
	s.restored = from.rev
	if s.kvs == nil {
		s.kvs = make(map[string]*mvccpb.KeyValue)
	}
	if s.history != nil {
		s.history = newHistory(s)
	}
}

// Bump raises the revision and marks it compacted, as etcdutl does when it restores
// a snapshot with --bump-revision.
func (s *Server) Bump(by int64) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.rev += by
	s.compacted, s.history = s.rev, newHistory(s)
}

// SetVersion sets the version that Status reports. The default is empty.
func (s *Server) SetVersion(version string) { s.version.Store(version) }

// Grant creates leases, which exist until Expire is called.
func (s *Server) Grant(ids ...int64) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.leases == nil {
		s.leases = make(map[int64]bool)
	}
	for _, id := range ids {
		s.leases[id] = true
	}
}

// LeaseOf returns the lease of a key, or 0.
func (s *Server) LeaseOf(key string) int64 {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.kvs[key].GetLease()
}

// Expire removes a lease and deletes its keys in one revision, as expiry or
// revocation does in etcd. It reports whether the lease existed.
func (s *Server) Expire(id int64) bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	exists := s.leases[id]
	delete(s.leases, id)
	x := execution{Server: s, rev: s.rev + 1}
	for _, key := range slices.Clone(s.keys) {
		if exists && s.kvs[key].Lease == id {
			x.remove(&pb.DeleteRangeRequest{Key: []byte(key)})
		}
	}
	x.commit()
	return exists
}

// Watch calls seen with the events of every later revision, like a watch on all
// keys with PrevKv. seen runs under the server's lock, so it must not send
// requests.
func (s *Server) Watch(seen func(rev int64, events []*mvccpb.Event)) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.watchers = append(s.watchers, seen)
}

// SetDown sets whether every request fails with codes.Unavailable.
func (s *Server) SetDown(down bool) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.down = down
	s.history.notify()
}

// SetFull raises or disarms the NOSPACE alarm. A full server rejects every
// request that contains a put, even on a branch that is not taken.
func (s *Server) SetFull(full bool) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.full = full
}

func containsPut(t *pb.TxnRequest) bool {
	return slices.ContainsFunc(slices.Concat(t.GetSuccess(), t.GetFailure()), func(op *pb.RequestOp) bool {
		return op.GetRequestPut() != nil || containsPut(op.GetRequestTxn())
	})
}

// Revision returns the current revision. An empty server is at 1.
func (s *Server) Revision() int64 {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.rev
}

// Compacted returns the revision of the last compaction, or 0.
func (s *Server) Compacted() int64 {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.compacted
}

// Get returns the value of a key, or nil.
func (s *Server) Get(key string) []byte {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.kvs[key].GetValue()
}

// Keys returns all keys, sorted.
func (s *Server) Keys() []string {
	s.mu.Lock()
	defer s.mu.Unlock()
	return slices.Clone(s.keys)
}

// handle executes one request.
func (s *Server) handle(req proto.Message) (proto.Message, error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.down {
		return nil, status.Error(codes.Unavailable, "etcdfake: down")
	}
	if proto.Size(req) > maxRequestBytes {
		return nil, rpctypes.ErrGRPCRequestTooLarge
	}
	if req, ok := req.(*pb.CompactionRequest); ok {
		return s.compact(req)
	}
	t, ok := req.(*pb.TxnRequest)
	if !ok {
		t = &pb.TxnRequest{Success: []*pb.RequestOp{asOp(req)}}
	}
	if s.full && containsPut(t) {
		return nil, rpctypes.ErrGRPCNoSpace
	}
	resp, err := s.txn(t)
	if err != nil || ok {
		return resp, err
	}
	return unpack(resp), nil
}

// asOp wraps a plain request as a transaction operation, which etcd executes
// the same way.
func asOp(req proto.Message) *pb.RequestOp {
	switch req := req.(type) {
	case *pb.RangeRequest:
		return request.Range(req)
	case *pb.PutRequest:
		return request.Put(req)
	case *pb.DeleteRangeRequest:
		return request.Delete(req)
	}
	return nil
}

func unpack(resp *pb.TxnResponse) proto.Message {
	switch r := resp.Responses[0].Response.(type) {
	case *pb.ResponseOp_ResponseRange:
		r.ResponseRange.Header = resp.Header
		return r.ResponseRange
	case *pb.ResponseOp_ResponsePut:
		r.ResponsePut.Header = resp.Header
		return r.ResponsePut
	case *pb.ResponseOp_ResponseDeleteRange:
		r.ResponseDeleteRange.Header = resp.Header
		return r.ResponseDeleteRange
	}
	return nil
}

func (s *Server) header() *pb.ResponseHeader {
	return &pb.ResponseHeader{ClusterId: s.id, MemberId: s.id + 1, Revision: s.rev, RaftTerm: 2}
}

func (s *Server) compact(req *pb.CompactionRequest) (proto.Message, error) {
	switch {
	case req.Revision <= s.compacted:
		return nil, rpctypes.ErrGRPCCompacted
	case req.Revision > s.rev:
		return nil, rpctypes.ErrGRPCFutureRev
	}
	s.compacted = req.Revision
	return &pb.CompactionResponse{Header: s.header()}, nil
}

// span returns the keys in an etcd range. An empty end selects key alone, and
// the end {0} selects every key from key on.
func (s *Server) span(key, end []byte) []string { return spanOf(s.keys, key, end) }

func spanOf(keys []string, key, end []byte) []string {
	lo, found := slices.BinarySearch(keys, string(key))
	switch {
	case len(end) == 0 && found:
		return keys[lo : lo+1]
	case len(end) == 0:
		return nil
	case keyspace.RangeOf(key, end).Unbounded():
		return keys[lo:]
	}
	hi, _ := slices.BinarySearch(keys, string(end))
	return keys[lo:max(lo, hi)]
}
