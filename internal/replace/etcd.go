package replace

import (
	"context"
	"errors"
	"fmt"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/metaetcd/metaetcd/internal/cluster/directory"
	"github.com/metaetcd/metaetcd/internal/cluster/request"
	"github.com/metaetcd/metaetcd/internal/cluster/wire"
	"github.com/metaetcd/metaetcd/internal/format"
	"github.com/metaetcd/metaetcd/internal/syncutil"
)

const (
	// requestTimeout limits one attempt of a request.
	requestTimeout = 10 * time.Second
	// silenceTimeout is how long an etcd that may be switched off gets to respond.
	silenceTimeout = 2 * time.Second
)

// persist repeats an idempotent request while an etcd is unavailable.
var persist = syncutil.RetryPolicy{Retryable: wire.IsTransient, AttemptTimeout: requestTimeout}

// unlessRefused is persist, but gives up on an address that leads to another etcd.
var unlessRefused = syncutil.RetryPolicy{
	Retryable:      func(err error) bool { return wire.IsTransient(err) && !errors.As(err, new(*wire.RefusedError)) },
	AttemptTimeout: requestTimeout,
}

// etcd is a survivor or a target.
type etcd struct {
	name   string
	client *clientv3.Client
	kv     pb.KVClient // reaches only its own servers
}

func newEtcd(conn *directory.Conn) *etcd { return &etcd{conn.Name, conn.Client, conn.PlainKV()} }

// state is an etcd's records at one revision. A record that is missing or malformed
// has its zero value.
type state struct {
	etcdID   uint64
	revision int64
	first    []byte // its lowest key, or nil if it is empty

	topology    *format.TopologyRecord
	unreadable  error // why a topology record that exists is nil above
	topologyRev int64 // the mod revision, or 0
	claim       *format.ImportRecord
	claimRev    int64

	fenceRaw     []byte
	epoch, fence int64
	highest      int64 // the highest stamp or fence
}

// anyKey, as both key and end, is the range of all keys.
var anyKey = []byte{0}

func get(key string) *pb.RequestOp { return request.Range(&pb.RangeRequest{Key: []byte(key)}) }

func put(key string, value []byte) *pb.RequestOp {
	return request.Put(&pb.PutRequest{Key: []byte(key), Value: value})
}

func remove(key, end []byte) *pb.RequestOp {
	return request.Delete(&pb.DeleteRangeRequest{Key: key, RangeEnd: end})
}

// readState returns the operations whose responses parseState takes. They avoid
// ranges, which would count all keys.
func readState() []*pb.RequestOp {
	return []*pb.RequestOp{get(format.KeyTopology), get(format.KeyImport), get(format.KeyFence), get(format.KeyClock)}
}

// found returns the pair that a read of one key has found, or nil.
func found(r *pb.ResponseOp) *mvccpb.KeyValue {
	for _, kv := range r.GetResponseRange().GetKvs() {
		return kv
	}
	return nil
}

func parseState(resp *pb.TxnResponse) state {
	s := state{etcdID: resp.Header.GetClusterId(), revision: resp.Header.GetRevision()}
	if kv := found(resp.Responses[0]); kv != nil {
		t, err := format.ParseTopology(kv.Value)
		if s.topologyRev, s.unreadable = kv.ModRevision, err; err == nil {
			s.topology = &t
		}
	}
	if kv := found(resp.Responses[1]); kv != nil {
		s.claimRev = kv.ModRevision
		if r, err := format.ParseImport(kv.Value); err == nil && r.Replaces != nil {
			s.claim = &r
		}
	}
	s.fenceRaw = found(resp.Responses[2]).GetValue()
	s.epoch, s.fence, _ = format.ParsePair(s.fenceRaw)
	clock, _ := format.ParseClock(found(resp.Responses[3]).GetValue())
	s.highest = max(s.fence, clock.Highest)
	return s
}

// run returns the run that has claimed the etcd, or "".
func (s state) run() string {
	if s.claim == nil {
		return ""
	}
	return s.claim.Run
}

// known returns the topology that the etcd has or had, or nil.
func (s state) known() *format.TopologyRecord {
	if s.topology == nil && s.claim != nil {
		return &s.claim.Topology
	}
	return s.topology
}

// unchanged holds while the etcd has the topology and the claim that s has.
func (s state) unchanged() []*pb.Compare {
	return []*pb.Compare{
		request.ModIs([]byte(format.KeyTopology), s.topologyRev), request.ModIs([]byte(format.KeyImport), s.claimRev),
	}
}

func (e *etcd) txn(ctx context.Context, req *pb.TxnRequest) (*pb.TxnResponse, error) {
	resp, err := e.kv.Txn(ctx, req)
	return resp, wire.WithMember(e.name, err)
}

// read reads the etcd's state. It fails if the etcd has no space for a write.
func (e *etcd) read(ctx context.Context) (state, error) {
	resp, err := e.txn(ctx, &pb.TxnRequest{
		Compare: []*pb.Compare{request.ModIs([]byte(format.KeyFence), 1)}, // etcd modifies no key at revision 1
		Success: []*pb.RequestOp{put(format.KeyFence, nil)},
		Failure: readState(),
	})
	if err != nil {
		return state{}, err
	}
	return parseState(resp), nil
}

// peek is read for an etcd that is only asked. It also finds the lowest key.
func (e *etcd) peek(ctx context.Context) (state, error) {
	first := request.Range(&pb.RangeRequest{Key: anyKey, RangeEnd: anyKey, KeysOnly: true, Limit: 1})
	resp, err := syncutil.Retry(ctx, persist, func(ctx context.Context) (*pb.TxnResponse, error) {
		return e.txn(ctx, &pb.TxnRequest{Success: append(readState(), first)})
	})
	if err != nil {
		return state{}, fmt.Errorf("metaetcd: reading member %s at %q: %w", e.name, wire.Endpoints(e.client), err)
	}
	s := parseState(resp)
	s.first = found(resp.Responses[len(resp.Responses)-1]).GetKey()
	return s, nil
}

// scanPage limits the keys that scan reads at once.
const scanPage = 10_000

// scan passes the pairs of a range to visit, a page at a time.
func (e *etcd) scan(ctx context.Context, key, end []byte, visit func(page []*mvccpb.KeyValue) error) error {
	read := func(r *pb.RangeRequest) (*pb.RangeResponse, error) {
		return syncutil.Retry(ctx, persist, func(ctx context.Context) (*pb.RangeResponse, error) {
			return e.kv.Range(ctx, r)
		})
	}
	for page, err := range request.Pages(&pb.RangeRequest{Key: key, RangeEnd: end, Limit: scanPage}, read) {
		if err != nil {
			return wire.WithMember(e.name, err)
		}
		if err := visit(page.Kvs); err != nil {
			return err
		}
	}
	return nil
}
