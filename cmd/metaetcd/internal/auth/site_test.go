package auth_test

import (
	"context"
	"errors"
	"fmt"
	"io"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
	"go.uber.org/zap"
	"google.golang.org/grpc"
	"google.golang.org/protobuf/proto"

	"go.etcd.io/etcd/api/v3/authpb"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/metaetcd/metaetcd"
	"github.com/metaetcd/metaetcd/cmd/metaetcd/internal/auth"
	"github.com/metaetcd/metaetcd/internal/format"
	"github.com/metaetcd/metaetcd/internal/service"
	"github.com/metaetcd/metaetcd/internal/testutil/etcdfake"
)

// site is a meta cluster of fake etcds, with the real library.
type site struct {
	t                      *testing.T
	coordinator, near, far *cluster
}

// cluster is an etcd whose KV requests can be delayed.
type cluster struct {
	*etcdfake.Server
	delay     atomic.Int64 // a time.Duration
	sync      atomic.Int64 // a time.Duration that writes take in addition
	requests  atomic.Int64
	authReads atomic.Int64
}

// paused is a delay that outlasts every request.
const paused = time.Hour

func (c *cluster) setDelay(d time.Duration) { c.delay.Store(int64(d)) }

func (c *cluster) pass(
	ctx context.Context, req proto.Message, do func() (proto.Message, error),
) (proto.Message, error) {
	c.requests.Add(1)
	txn, _ := req.(*pb.TxnRequest)
	if len(txn.GetSuccess()) > 0 && string(txn.Success[0].GetRequestRange().GetKey()) == format.KeyAuth {
		c.authReads.Add(1)
	}
	d := time.Duration(c.delay.Load())
	if etcdfake.Writes(req) {
		d += time.Duration(c.sync.Load())
	}
	if d > 0 {
		select {
		case <-time.After(d):
		case <-ctx.Done():
			return nil, ctx.Err()
		}
	}
	return do()
}

func (s *site) writeDelay(d time.Duration) {
	s.near.sync.Store(int64(d))
	s.far.sync.Store(int64(d))
}

// onSite runs a test with a fake clock.
func onSite(t *testing.T, test func(*testing.T, *site)) {
	synctest.Test(t, func(t *testing.T) {
		start := func(id uint64) *cluster {
			c := &cluster{Server: etcdfake.New(id)}
			c.SetVersion("3.7.0")
			return c
		}
		s := &site{t, start(100), start(1), start(2)}
		test(t, s)
		s.near.setDelay(0)
		s.far.setDelay(0)
	})
}

// process is one server of a site.
type process struct {
	server
	meta   *metaetcd.Client
	kv     pb.KVServer
	leases pb.LeaseServer
	cutOff sync.Map // of chan struct{}, by *cluster
}

// RegisterService implements grpc.ServiceRegistrar.
func (p *process) RegisterService(_ *grpc.ServiceDesc, impl any) {
	switch s := impl.(type) {
	case pb.KVServer:
		p.kv = s
	case pb.LeaseServer:
		p.leases = s
	}
}

func (s *site) start(args ...string) *process {
	s.t.Helper()
	p := &process{}
	dial := func(c *cluster) *clientv3.Client {
		cli, stop, err := c.Dial(c.pass, p.interceptors(c)...)
		require.NoError(s.t, err)
		s.t.Cleanup(stop)
		return cli
	}
	var err error
	p.meta, err = metaetcd.New(s.t.Context(), metaetcd.Config{
		Coordinator: dial(s.coordinator),
		Members:     []metaetcd.Member{{Name: "a-near", Client: dial(s.near)}, {Name: "b-far", Client: dial(s.far)}},
		Sharding:    metaetcd.Sharding{Slots: 16},
	})
	require.NoError(s.t, err)
	s.t.Cleanup(func() { _ = p.meta.Close() })
	p.meta.Register(p)
	started, err := options(s.t, args...).New(s.t.Context(), auth.Config{
		Storage: service.AuthOf(p.meta),
		Leases:  service.AuthOf(p.meta),
		Logger:  zap.NewNop(),
		Header:  func(context.Context) *pb.ResponseHeader { return &pb.ResponseHeader{} },
	})
	require.NoError(s.t, err)
	s.t.Cleanup(started.Close)
	p.server = server{started, s.t}
	return p
}

// cut keeps the process from hearing of some clusters, until heal is called.
func (p *process) cut(from ...*cluster) (heal func()) {
	healed := make(chan struct{})
	for _, c := range from {
		p.cutOff.Store(c, healed)
	}
	heal = sync.OnceFunc(func() { close(healed) })
	p.t.Cleanup(heal)
	return heal
}

func (p *process) interceptors(c *cluster) []grpc.DialOption {
	await := func(ctx context.Context) {
		if healed, ok := p.cutOff.Load(c); ok {
			select {
			case <-healed.(chan struct{}):
			case <-ctx.Done():
			}
		}
	}
	unary := func(
		ctx context.Context, method string, req, reply any, cc *grpc.ClientConn,
		invoke grpc.UnaryInvoker, opts ...grpc.CallOption,
	) error {
		await(ctx)
		return invoke(ctx, method, req, reply, cc, opts...)
	}
	stream := func(
		ctx context.Context, desc *grpc.StreamDesc, cc *grpc.ClientConn, method string,
		open grpc.Streamer, opts ...grpc.CallOption,
	) (grpc.ClientStream, error) {
		s, err := open(ctx, desc, cc, method, opts...)
		return heldStream{s, func() { await(ctx) }}, err
	}
	return []grpc.DialOption{grpc.WithChainUnaryInterceptor(unary), grpc.WithChainStreamInterceptor(stream)}
}

type heldStream struct {
	grpc.ClientStream
	await func()
}

func (s heldStream) RecvMsg(m any) error {
	defer s.await()
	return s.ClientStream.RecvMsg(m)
}

// protect enables authentication, for root, ann, and bob, who may write /bob/.
func (p *process) protect() (root, ann, bob context.Context) {
	p.t.Helper()
	ctx := p.t.Context()
	perm := &authpb.Permission{PermType: authpb.Permission_READWRITE, Key: []byte("/bob/"), RangeEnd: []byte("/bob0")}
	require.NoError(p.t, errors.Join(
		errOf(p.RoleAdd(ctx, &pb.AuthRoleAddRequest{Name: "bob"})),
		errOf(p.RoleGrantPermission(ctx, &pb.AuthRoleGrantPermissionRequest{Name: "bob", Perm: perm})),
		errOf(p.UserAdd(ctx, &pb.AuthUserAddRequest{Name: "bob", Password: "bob-password"})),
		errOf(p.UserGrantRole(ctx, &pb.AuthUserGrantRoleRequest{User: "bob", Role: "bob"}))))
	p.enable()
	return p.login("root"), p.login("ann"), p.login("bob")
}

// keyOn returns a key with a prefix that belongs on a member.
func (p *process) keyOn(member *cluster, prefix string) string {
	p.t.Helper()
	for i := 0; ; i++ {
		key := fmt.Sprint(prefix, i)
		require.NoError(p.t, errOf(p.meta.Put(p.t.Context(), key, "")))
		found := member.Get(key) != nil
		require.NoError(p.t, errOf(p.meta.Delete(p.t.Context(), key)))
		if found {
			return key
		}
	}
}

// send passes a request through the interceptor to a method of the library.
func send[Q, A any](ctx context.Context, p *process, method func(context.Context, Q) (A, error), req Q) (A, error) {
	handler := func(ctx context.Context, _ any) (any, error) { return method(ctx, req) }
	resp, err := p.Unary(ctx, req, &grpc.UnaryServerInfo{}, handler)
	typed, _ := resp.(A)
	return typed, err
}

// grant grants a lease, and attaches keys to it.
func (p *process) grant(ctx context.Context, id int64, keys ...string) {
	p.t.Helper()
	require.NoError(p.t, errOf(send(ctx, p, p.leases.LeaseGrant, &pb.LeaseGrantRequest{ID: id, TTL: 10})))
	for _, key := range keys {
		require.NoError(p.t, p.attach(ctx, id, key))
	}
}

func (p *process) attach(ctx context.Context, id int64, key string) error {
	return errOf(send(ctx, p, p.kv.Put, &pb.PutRequest{Key: []byte(key), Lease: id}))
}

func (p *process) revoke(ctx context.Context, id int64) error {
	return errOf(send(ctx, p, p.leases.LeaseRevoke, &pb.LeaseRevokeRequest{ID: id}))
}

func (p *process) timeToLive(ctx context.Context, id int64) error {
	return errOf(send(ctx, p, p.leases.LeaseTimeToLive, &pb.LeaseTimeToLiveRequest{ID: id}))
}

func (p *process) list(ctx context.Context) error {
	return errOf(send(ctx, p, p.leases.LeaseLeases, &pb.LeaseLeasesRequest{}))
}

// renew sends keep-alives on one stream. It fails unless the handler gets them all.
func (p *process) renew(ctx context.Context, ids ...int64) error {
	passed, err := p.renewed(ctx, ids...)
	if err == nil && len(passed) != len(ids) {
		return fmt.Errorf("%d of %d renewals were dropped", len(ids)-len(passed), len(ids))
	}
	return err
}

// renewed returns the leases that the handler of a stream gets to renew.
func (p *process) renewed(ctx context.Context, ids ...int64) (passed []int64, err error) {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	c := &client{ctx: ctx}
	for _, id := range ids {
		c.requests = append(c.requests, &pb.LeaseKeepAliveRequest{ID: id})
	}
	for stream := p.open(pb.Lease_LeaseKeepAlive_FullMethodName, c); ; {
		req := &pb.LeaseKeepAliveRequest{}
		if err := stream.RecvMsg(req); errors.Is(err, io.EOF) {
			return passed, nil
		} else if err != nil {
			return passed, err
		}
		passed = append(passed, req.ID)
	}
}

// takes returns how long a request takes, which must succeed.
func takes(t *testing.T, request func() error) time.Duration {
	t.Helper()
	began := time.Now()
	require.NoError(t, request())
	return time.Since(began)
}
