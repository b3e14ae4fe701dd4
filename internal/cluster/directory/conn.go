package directory

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"sort"
	"strings"
	"sync/atomic"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/metaetcd/metaetcd/internal/cluster/topology"
	"github.com/metaetcd/metaetcd/internal/etcd/request"
	"github.com/metaetcd/metaetcd/internal/etcd/wire"
	"github.com/metaetcd/metaetcd/internal/format"
	"github.com/metaetcd/metaetcd/internal/syncutil"
)

// Conn is a connection to one cluster. It is safe for concurrent use. Only its
// Directory may close it.
type Conn struct {
	*wire.Servers
	Name   string // empty for the coordinator
	Client *clientv3.Client

	id     wire.Identity // nil admits any server
	txnOps *atomic.Int64 // shared by the client's connections; see MaxTxnOps
}

// Only returns the same connection, but it reaches only servers with the identity,
// or any server if that is nil.
func (c *Conn) Only(id wire.Identity) *Conn {
	only := *c
	only.Servers, only.id = c.Servers.Only(id), id
	return &only
}

// Endpoints returns the client's endpoints, without any user and password.
func (c *Conn) Endpoints() []string { return wire.Endpoints(c.Client) }

// Member returns the connection as package topology takes it.
func (c *Conn) Member() topology.Member {
	return topology.Member{
		Name:        c.Name,
		KV:          c.PlainKV(),
		Only:        func(id wire.Identity) pb.KVClient { return c.Only(id).KV() },
		CheckAhead:  func(id wire.Identity) { c.Only(id).CheckAhead() },
		Version:     c.Version,
		CheckDirect: c.CheckDirect,
	}
}

// Probe returns the header of a response from a server with the connection's
// identity. It waits for one until ctx ends, unless the address leads to another etcd.
func (c *Conn) Probe(ctx context.Context) (*pb.ResponseHeader, error) {
	resp, err := syncutil.Retry(ctx, wire.UnlessRefused, func(ctx context.Context) (*pb.RangeResponse, error) {
		req := &pb.RangeRequest{Key: []byte(format.KeyTopology), CountOnly: true}
		if c.id != nil {
			req = c.id.Probe()
		}
		return c.PlainKV().Range(ctx, req)
	})
	return resp.GetHeader(), err
}

// Topology returns the topology record of the etcd, whichever meta cluster and name
// that has, or ErrNoTopology. It waits for a response until ctx ends.
func (c *Conn) Topology(ctx context.Context) (t format.TopologyRecord, err error) {
	kv := c.Only(nil).PlainKV()
	resp, err := wire.RetryTransient(ctx, func(ctx context.Context) (*pb.RangeResponse, error) {
		return kv.Range(ctx, &pb.RangeRequest{Key: []byte(format.KeyTopology)})
	})
	switch {
	case err != nil && ctx.Err() != nil:
		return t, fmt.Errorf("member %s does not respond: %w", c.Name, err)
	case err != nil:
		return t, wire.WithMember(c.Name, err)
	case len(resp.Kvs) == 0:
		return t, ErrNoTopology
	}
	if t, err = format.ParseTopology(resp.Kvs[0].Value); err != nil {
		return format.TopologyRecord{}, fmt.Errorf("member %s: %w", c.Name, err)
	}
	return t, nil
}

var alarmErrors = map[pb.AlarmType]error{pb.AlarmType_NOSPACE: rpctypes.ErrGRPCNoSpace, pb.AlarmType_CORRUPT: rpctypes.ErrGRPCCorrupt}

// Alarms returns the cluster's alarms as errors. It returns nil if the etcd user
// may not read them.
func (c *Conn) Alarms(ctx context.Context) error {
	st, err := c.Status(ctx)
	reported := st.GetErrors()
	switch status.Code(err) {
	case codes.PermissionDenied:
		reported, err = c.ListAlarms(ctx)
	case codes.Unauthenticated, codes.Unimplemented:
		return nil
	}
	if err != nil {
		return wire.WithMember(c.Name, err)
	}
	text, errs := strings.Join(reported, "\n"), []error(nil)
	for alarm, err := range alarmErrors {
		if strings.Contains(text, alarm.String()) {
			errs = append(errs, &wire.Error{Member: c.Name, Err: err})
		}
	}
	return errors.Join(errs...)
}

// TxnOps returns the cluster's --max-txn-ops, or bound if that is lower. known is
// false, and the result is bound, if the cluster does not respond within timeout.
// etcd does not report its limit, so TxnOps tries transactions that only compare.
// Usually one is enough.
func (c *Conn) TxnOps(ctx context.Context, timeout time.Duration, bound int) (limit int, known bool) {
	kv := c.PlainKV()
	try := func(ops int) error {
		ctx, cancel := context.WithTimeout(ctx, timeout)
		defer cancel()
		_, err := kv.Txn(ctx, &pb.TxnRequest{Compare: slices.Repeat([]*pb.Compare{request.Absent([]byte{0}, nil)}, ops)})
		return err
	}
	if err := try(bound); !errors.Is(err, rpctypes.ErrGRPCTooManyOps) {
		return bound, err == nil
	}
	return sort.Search(bound-1, func(n int) bool { return errors.Is(try(n+1), rpctypes.ErrGRPCTooManyOps) }), true
}

// MaxTxnOps is TxnOps, but asks each client only until it has responded. Until
// then it returns topology.MinTxnOps.
func (c *Conn) MaxTxnOps(ctx context.Context, timeout time.Duration, bound int) int {
	if limit := c.txnOps.Load(); limit != 0 {
		return int(limit)
	}
	limit, known := c.Only(nil).TxnOps(ctx, timeout, bound)
	if !known {
		return topology.MinTxnOps
	}
	c.txnOps.Store(int64(limit))
	return limit
}
