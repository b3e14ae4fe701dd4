// Package kine adapts an etcd client so that commands such as `metaetcd import` can
// read from kine as they would from etcd. kine serves the part of etcd's API that
// Kubernetes uses from an SQL database, and differs from etcd in these ways:
//
//   - A range needs an end, and on PostgreSQL its bounds cannot have a zero byte.
//   - Lists have up to two rows named compact_rev_key, out of order.
//   - Every key has the version 0.
//   - There are no leases. A key's lease ID is its TTL, which starts at each write.
package kine

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"slices"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc"
	"google.golang.org/protobuf/proto"

	"github.com/metaetcd/metaetcd/internal/format"
	"github.com/metaetcd/metaetcd/internal/keyspace"
)

// Name is what kine calls its one server. It has no cluster ID.
const Name = "kine"

const (
	// endOfKeys stands in for an open end. It is ASCII, as kine's keys on MySQL are.
	endOfKeys = "\x7f"

	// kine gives its own record of compactions the name of the API servers' record, and
	// stores theirs below endOfRecords. API servers create theirs anew.
	endOfRecords = keyspace.APIServerCompactionKey + "`"
	maxRecords   = 2
)

// Detect reports whether a client without [DialOptions] is connected to kine. It
// fails for a kine whose keys a client with them would not all see.
func Detect(ctx context.Context, client *clientv3.Client) (bool, error) {
	list, err := client.MemberList(ctx)
	if err != nil || len(list.Members) != 1 || list.Members[0].Name != Name {
		return false, err
	}
	all, err := client.Get(ctx, "\x00", clientv3.WithFromKey(), clientv3.WithCountOnly())
	if err != nil {
		return true, err
	}
	listed, err := client.Get(ctx, format.FirstUserKey, clientv3.WithRange(endOfKeys), clientv3.WithCountOnly(),
		clientv3.WithRev(all.Header.Revision))
	switch {
	case err != nil:
		return true, err
	case all.Count == 0: // kine creates /registry/health when it starts
		return true, errors.New("this kine cannot list all of its keys: run kine 0.17.6 or later on its database")
	case listed.Count < all.Count:
		return true, fmt.Errorf("kine cannot list %d of its keys, which do not begin with an ASCII character: delete them",
			all.Count-listed.Count)
	}
	return true, nil
}

// DialOptions returns the options for a client of kine. Its events stay as kine
// sends them, so only their keys and revisions are reliable.
func DialOptions() []grpc.DialOption {
	return []grpc.DialOption{grpc.WithChainUnaryInterceptor(unary), grpc.WithChainStreamInterceptor(stream)}
}

func unary(
	ctx context.Context, method string, req, reply any, cc *grpc.ClientConn, invoke grpc.UnaryInvoker, opts ...grpc.CallOption,
) error {
	switch req := req.(type) {
	case *pb.RangeRequest:
		resp, err := readRange(req, func(req *pb.RangeRequest) (*pb.RangeResponse, error) {
			resp := &pb.RangeResponse{}
			return resp, invoke(ctx, method, req, resp, cc, opts...)
		})
		if to, ok := reply.(*pb.RangeResponse); ok && err == nil {
			to.Header, to.Kvs, to.More, to.Count = resp.Header, resp.Kvs, resp.More, resp.Count
		}
		return err
	case *pb.LeaseLeasesRequest: // only the keys name them
		return nil
	case *pb.LeaseTimeToLiveRequest: // the whole TTL, as after a restart of kine
		if to, ok := reply.(*pb.LeaseTimeToLiveResponse); ok {
			to.ID, to.TTL, to.GrantedTTL = req.ID, req.ID, req.ID
		}
		return nil
	}
	return invoke(ctx, method, req, reply, cc, opts...)
}

// readRange serves a request as etcd would, except that only a request for the
// count gets an exact one.
func readRange(req *pb.RangeRequest, read func(*pb.RangeRequest) (*pb.RangeResponse, error)) (*pb.RangeResponse, error) {
	if len(req.RangeEnd) == 0 {
		return read(req)
	}
	ask := proto.CloneOf(req)
	ask.Serializable = false // kine has one server
	if ask.Key, ask.RangeEnd = bounded(req.Key, req.RangeEnd); bytes.Compare(ask.Key, ask.RangeEnd) >= 0 {
		resp, err := read(&pb.RangeRequest{Key: []byte(format.FirstUserKey), Revision: req.Revision})
		return &pb.RangeResponse{Header: resp.GetHeader()}, err
	}
	if ask.Limit > 0 {
		ask.Limit += maxRecords
	}
	resp, err := read(ask)
	if err != nil {
		return nil, err
	}
	record := []byte(keyspace.APIServerCompactionKey)
	if req.CountOnly && keyspace.RangeOf(ask.Key, ask.RangeEnd).Contains(record) {
		near, err := read(&pb.RangeRequest{Key: record, RangeEnd: []byte(endOfRecords), Revision: req.Revision})
		if err != nil {
			return nil, err
		}
		resp.Count -= int64(len(near.Kvs) - len(slices.DeleteFunc(near.Kvs, isRecord)))
	}
	if resp.Kvs = slices.DeleteFunc(resp.Kvs, isRecord); req.Limit > 0 && int64(len(resp.Kvs)) > req.Limit {
		resp.Kvs, resp.More = resp.Kvs[:req.Limit], true
	}
	if !slices.IsSortedFunc(resp.Kvs, func(a, b *mvccpb.KeyValue) int { return bytes.Compare(a.Key, b.Key) }) {
		return nil, errors.New("kine lists its keys out of order: give the column `name` of its table a binary collation")
	}
	for _, kv := range resp.Kvs {
		if kv.Version = 1; kv.ModRevision > kv.CreateRevision {
			kv.Version = 2
		}
	}
	return resp, nil
}

func isRecord(kv *mvccpb.KeyValue) bool { return string(kv.Key) == keyspace.APIServerCompactionKey }

// bounded returns the part of a range that kine can list.
func bounded(key, end []byte) (from, to []byte) {
	from, to = []byte(max(string(key), format.FirstUserKey)), end
	if keyspace.RangeOf(key, end).Unbounded() {
		to = []byte(endOfKeys)
	}
	return from, to
}

func stream(
	ctx context.Context, desc *grpc.StreamDesc, cc *grpc.ClientConn, method string, open grpc.Streamer, opts ...grpc.CallOption,
) (grpc.ClientStream, error) {
	s, err := open(ctx, desc, cc, method, opts...)
	if err != nil {
		return nil, err
	}
	return boundedWatches{s}, nil
}

// boundedWatches gives the range of each watch an end.
type boundedWatches struct{ grpc.ClientStream }

// SendMsg implements grpc.ClientStream.
func (s boundedWatches) SendMsg(m any) error {
	if req, ok := m.(*pb.WatchRequest); ok && len(req.GetCreateRequest().GetRangeEnd()) > 0 {
		create := req.GetCreateRequest()
		create.Key, create.RangeEnd = bounded(create.Key, create.RangeEnd)
	}
	return s.ClientStream.SendMsg(m)
}
