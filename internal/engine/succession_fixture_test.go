package engine_test

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"sync/atomic"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc"
	"google.golang.org/protobuf/proto"

	"github.com/metaetcd/metaetcd"
	"github.com/metaetcd/metaetcd/internal/syncutil"
)

// replaceCoordinator adopts the etcd at a host, with the pair's configuration.
func (p *pair) replaceCoordinator(host string) (metaetcd.CoordinatorChange, error) {
	return metaetcd.ReplaceCoordinator(p.within(time.Minute), p.config(), p.client(host))
}

// clientWith is site.client with dial options.
func (s *site) clientWith(host string, opts ...grpc.DialOption) *clientv3.Client {
	cli, err := s.ClientWith(opts, "http://"+host+":2379")
	require.NoError(s.t, err)
	s.t.Cleanup(func() { _ = cli.Close() })
	return cli
}

// configWith is pair.config, with dial options for the members.
func (p *pair) configWith(opts ...grpc.DialOption) metaetcd.Config {
	cfg := p.config()
	for i, m := range cfg.Members {
		cfg.Members[i].Client = p.clientWith(p.hosts(m.Name)[0], opts...)
	}
	return cfg
}

// deafness keeps a client from receiving on its streams, once it is set.
type deafness struct{ atomic.Bool }

func (d *deafness) option() grpc.DialOption {
	return grpc.WithChainStreamInterceptor(func(
		ctx context.Context, desc *grpc.StreamDesc, cc *grpc.ClientConn, method string, open grpc.Streamer,
		opts ...grpc.CallOption,
	) (grpc.ClientStream, error) {
		stream, err := open(ctx, desc, cc, method, opts...)
		return deafStream{stream, ctx, d}, err
	})
}

type deafStream struct {
	grpc.ClientStream
	ctx  context.Context
	deaf *deafness
}

func (s deafStream) RecvMsg(m any) error {
	err := s.ClientStream.RecvMsg(m)
	for err == nil && s.deaf.Load() {
		err = syncutil.Pause(s.ctx, 100*time.Millisecond)
	}
	return err
}

// onUnary calls f around each of a client's unary requests.
func onUnary(f func(req proto.Message, send func() error) error) grpc.DialOption {
	return grpc.WithChainUnaryInterceptor(func(
		ctx context.Context, method string, req, reply any, cc *grpc.ClientConn, invoke grpc.UnaryInvoker,
		opts ...grpc.CallOption,
	) error {
		return f(req.(proto.Message), func() error { return invoke(ctx, method, req, reply, cc, opts...) })
	})
}

// writeAcross has each client commit transactions on both members until stop is
// called, which returns their revisions. Writes may fail while the coordinator is
// wrong, before they have a stamp.
func (s *site) writeAcross(clients ...*metaetcd.Client) (stop func() []int64) {
	var mu sync.Mutex
	var revisions []int64
	var writers sync.WaitGroup
	running, cancel := context.WithCancel(s.t.Context())
	for i, c := range clients {
		writers.Go(func() {
			for syncutil.Pause(running, time.Duration(310+70*i)*time.Millisecond) == nil {
				a, b := fmt.Sprint("a/w", i), fmt.Sprint("b/w", i)
				resp, err := c.Txn(s.within(time.Hour)).Then(clientv3.OpPut(a, "v"), clientv3.OpPut(b, "v")).Commit()
				if errors.As(err, new(*metaetcd.WrongCoordinatorError)) || !assert.NoError(s.t, err) {
					continue
				}
				mu.Lock()
				revisions = append(revisions, resp.Header.Revision)
				mu.Unlock()
			}
		})
	}
	return func() []int64 {
		cancel()
		writers.Wait()
		return revisions
	}
}

// requireEvents requires that a watch delivers exactly the revisions, in order.
func (s *site) requireEvents(events <-chan *pb.WatchResponse, revisions []int64) {
	s.t.Helper()
	var got []int64
	for len(got) < len(revisions) {
		resp := <-events
		require.NotNil(s.t, resp, "the watch has delivered only %v of %v", got, revisions)
		require.False(s.t, resp.Canceled)
		for _, ev := range resp.Events {
			got = append(got, ev.Kv.ModRevision)
		}
	}
	require.IsIncreasing(s.t, got)
	require.ElementsMatch(s.t, revisions, got)
}

// timersOn returns the leases of the etcd at a host.
func (s *site) timersOn(host string) (ids []int64) {
	resp, err := pb.NewLeaseClient(s.client(host).ActiveConnection()).LeaseLeases(s.within(time.Minute), &pb.LeaseLeasesRequest{})
	require.NoError(s.t, err)
	for _, l := range resp.Leases {
		ids = append(ids, l.ID)
	}
	return ids
}

// leasedKey puts "b/leased" under a new lease.
func (s *site) leasedKey(c *metaetcd.Client) clientv3.LeaseID {
	lease, err := c.Grant(s.within(time.Minute), 15)
	require.NoError(s.t, err)
	_, err = c.Put(s.within(time.Minute), "b/leased", "v", clientv3.WithLease(lease.ID))
	require.NoError(s.t, err)
	return lease.ID
}

func (s *site) requireAlive(c *metaetcd.Client, lease clientv3.LeaseID) {
	s.t.Helper()
	resp, err := c.KeepAliveOnce(s.within(time.Minute), lease)
	require.NoError(s.t, err)
	require.EqualValues(s.t, 15, resp.TTL)
	s.requireValue(c, "b/leased", "v")
}
