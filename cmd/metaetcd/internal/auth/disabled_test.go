package auth_test

import (
	"context"
	"fmt"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"google.golang.org/grpc"
	"google.golang.org/protobuf/proto"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"

	"github.com/metaetcd/metaetcd/internal/clock"
	"github.com/metaetcd/metaetcd/internal/service"
	"github.com/metaetcd/metaetcd/internal/testutil/tier"
)

// histories leave authentication disabled, with the users of addUsers.
var histories = map[string]func(p *process){
	"new": func(p *process) { p.addUsers() },
	"moved": func(p *process) {
		p.addUsers()
		require.NoError(p.t, service.AuthOf(p.meta).LeaveFirstVersion(p.t.Context())) // a new version, as in a move
	},
	"disabled again": func(p *process) {
		p.enable()
		require.NoError(p.t, errOf(p.AuthDisable(p.login("root"), &pb.AuthDisableRequest{})))
	},
}

// requests returns one request of each kind that may skip or overlap its check.
// They need the lease 1.
func (p *process) requests(ctx context.Context) map[string]func() error {
	key := []byte("key")
	get := func(r *pb.RangeRequest) func() error {
		return func() error { return errOf(send(ctx, p, p.kv.Range, r)) }
	}
	txn := func(r *pb.TxnRequest) func() error {
		return func() error { return errOf(send(ctx, p, p.kv.Txn, r)) }
	}
	grant := &pb.LeaseGrantRequest{TTL: 10}
	return map[string]func() error{
		"get":      get(&pb.RangeRequest{Key: key}),
		"past get": get(&pb.RangeRequest{Key: key, Revision: 1}),
		"list":     get(&pb.RangeRequest{Key: key, RangeEnd: []byte{0}}),
		"put":      func() error { return p.attach(ctx, 0, "key") },
		"delete": func() error {
			return errOf(send(ctx, p, p.kv.DeleteRange, &pb.DeleteRangeRequest{Key: []byte("none")}))
		},
		"txn":              txn(nestedPut(&pb.PutRequest{Key: key})),
		"grant":            func() error { return errOf(send(ctx, p, p.leases.LeaseGrant, grant)) },
		"leases":           func() error { return p.list(ctx) },
		"time to live":     func() error { return p.timeToLive(ctx, 1) },
		"keep-alive":       func() error { return p.renew(ctx, 1) },
		"stream of a list": func() error { return p.stream(ctx, &pb.RangeRequest{Key: key}) },
	}
}

// stream passes a RangeStream through the interceptor to the library.
func (p *process) stream(ctx context.Context, r *pb.RangeRequest) error {
	ss := p.open(pb.KV_RangeStream_FullMethodName, &client{ctx: ctx, requests: []proto.Message{r}})
	if err := ss.RecvMsg(&pb.RangeRequest{}); err != nil {
		return err
	}
	return p.kv.RangeStream(r, &grpc.GenericServerStream[pb.RangeRequest, pb.RangeStreamResponse]{ServerStream: ss})
}

func TestNothingIsPolledBeforeAuthenticationIsFirstEnabled(t *testing.T) {
	onSite(t, func(t *testing.T, s *site) {
		p := s.start()
		p.grant(t.Context(), 1)
		for name, request := range p.requests(t.Context()) {
			time.Sleep(time.Second)
			require.NoError(t, request(), name)
		}
		require.NoError(t, p.revoke(t.Context(), 1))
		require.Zero(t, s.near.authReads.Load()+s.far.authReads.Load())
	})
}

func TestGetAfterQuietTakesNoExtraRoundTrip(t *testing.T) {
	for name, history := range histories {
		t.Run(name, func(t *testing.T) {
			onSite(t, func(t *testing.T, s *site) {
				p := s.start()
				history(p)
				require.NoError(t, p.attach(t.Context(), 0, "key"))
				s.near.setDelay(20 * time.Millisecond)
				s.far.setDelay(20 * time.Millisecond)
				for _, serializable := range []bool{false, true} {
					time.Sleep(time.Second)
					get := &pb.RangeRequest{Key: []byte("key"), Serializable: serializable}
					took := takes(t, func() error { return errOf(send(t.Context(), p, p.kv.Range, get)) })
					require.Less(t, took, 40*time.Millisecond)
				}
			})
		})
	}
}

func TestKeepAlivesNeedNoMember(t *testing.T) {
	renewsThroughAPause := func(ctx context.Context, t *testing.T, s *site, p *process) {
		p.grant(ctx, 1, "/ann/1")
		s.near.setDelay(paused)
		s.far.setDelay(paused)
		for range 7 {
			time.Sleep(time.Second)
			require.Less(t, takes(t, func() error { return p.renew(ctx, 1, 1, 1) }), 600*time.Millisecond)
			require.NoError(t, p.timeToLive(ctx, 1))
		}
	}
	for name, history := range histories {
		t.Run(name, func(t *testing.T) {
			onSite(t, func(t *testing.T, s *site) {
				history(s.start())
				renewsThroughAPause(t.Context(), t, s, s.start())
			})
		})
	}
	t.Run("enabled", func(t *testing.T) {
		onSite(t, func(t *testing.T, s *site) {
			p := s.start()
			_, ann, _ := p.protect()
			renewsThroughAPause(ann, t, s, p)
			require.ErrorIs(t, p.renew(t.Context(), 1), rpctypes.ErrGRPCUserEmpty)
		})
	})
}

// The server hears nothing of the change until its requests have begun.
func TestEnablingReachesAServerThatHasNotNoticed(t *testing.T) {
	tier.Set(t, tier.CI)
	for name, history := range histories {
		for _, earlierRelease := range []bool{false, true} {
			t.Run(fmt.Sprint(name, ", earlier release ", earlierRelease), func(t *testing.T) {
				onSite(t, func(t *testing.T, s *site) {
					enabling, unaware, ctx := s.start(), s.start(), t.Context()
					history(enabling)
					unaware.grant(ctx, 1)
					for range 200 { // It may come to hold the clock.
						require.NoError(t, unaware.attach(ctx, 0, "busy"))
						time.Sleep(10 * time.Millisecond)
					}
					require.NoError(t, errOf(unaware.AuthStatus(ctx, &pb.AuthStatusRequest{})))
					heal := unaware.cut(s.coordinator, s.near, s.far)
					require.NoError(t, errOf(enabling.AuthEnable(ctx, &pb.AuthEnableRequest{})))
					if earlierRelease { // It leaves no copy on the coordinator.
						const prefix = clock.Prefix + "auth"
						copies := &pb.DeleteRangeRequest{Key: []byte(prefix + "/"), RangeEnd: []byte(prefix + "0")}
						require.NoError(t, errOf(s.coordinator.Client(nil).DeleteRange(ctx, copies)))
					}

					requests := unaware.requests(ctx)
					requests["revoke"] = func() error { return unaware.revoke(ctx, 1) }
					requests["serializable get"] = func() error {
						get := &pb.RangeRequest{Key: []byte("key"), Serializable: true}
						return errOf(send(ctx, unaware, unaware.kv.Range, get))
					}
					requests["empty txn"] = func() error {
						return errOf(send(ctx, unaware, unaware.kv.Txn, &pb.TxnRequest{}))
					}
					var running sync.WaitGroup
					for name, request := range requests {
						running.Go(func() { assert.ErrorContains(t, request(), rpctypes.ErrUserEmpty.Error(), name) })
					}
					time.Sleep(100 * time.Millisecond)
					heal()
					running.Wait()

					got, err := enabling.meta.Get(ctx, "key")
					require.NoError(t, err)
					require.Empty(t, got.Kvs)
					leases, err := enabling.meta.Leases(ctx)
					require.NoError(t, err)
					require.Len(t, leases.Leases, 1)
				})
			})
		}
	}
}

func TestEnablingEndsKeepAlivesOnAServerWithoutMembers(t *testing.T) {
	for name, history := range histories {
		t.Run(name, func(t *testing.T) {
			onSite(t, func(t *testing.T, s *site) {
				enabling, alone := s.start(), s.start()
				history(enabling)
				alone.grant(t.Context(), 1)
				alone.cut(s.near, s.far)
				require.NoError(t, alone.renew(t.Context(), 1))
				require.NoError(t, errOf(enabling.AuthEnable(t.Context(), &pb.AuthEnableRequest{})))
				require.ErrorIs(t, alone.renew(t.Context(), 1), rpctypes.ErrGRPCUserEmpty)
			})
		})
	}
}
