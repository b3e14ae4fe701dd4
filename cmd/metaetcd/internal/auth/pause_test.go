package auth_test

import (
	"context"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/metaetcd/metaetcd/cmd/metaetcd/internal/auth"
	"github.com/metaetcd/metaetcd/internal/lease"
	"github.com/metaetcd/metaetcd/internal/service"
)

// passes runs only the check of a request.
func (s server) passes(ctx context.Context, req any) error {
	return errOf(s.Unary(ctx, req, &grpc.UnaryServerInfo{}, func(context.Context, any) (any, error) { return nil, nil }))
}

// The process is slow to follow, because it does not hear from the coordinator.
func TestChecksWaitForAChangeOfTheTopology(t *testing.T) {
	for pause, want := range map[time.Duration]codes.Code{20 * time.Second: codes.OK, 2 * time.Minute: codes.Unavailable} {
		t.Run(pause.String(), func(t *testing.T) {
			onSite(t, func(t *testing.T, s *site) {
				p, other := s.start(), s.start()
				time.AfterFunc(pause, p.cut(s.coordinator))
				require.NoError(t, service.AuthOf(other.meta).LeaveFirstVersion(t.Context())) // a new version, as in a move
				time.Sleep(time.Second)
				err := p.passes(t.Context(), &pb.RangeRequest{Key: []byte("a"), RangeEnd: []byte("b"), Serializable: true})
				require.Equal(t, want, status.Code(err), err)
			})
		})
	}
}

// pausedLeases cannot be inspected in the first epoch.
type pausedLeases struct {
	auth.Leases
	epoch atomic.Int64
}

func (l *pausedLeases) Epoch() int64 { return l.epoch.Load() }

func (l *pausedLeases) Inspect(ctx context.Context, queries []lease.Query) ([]lease.Finding, error) {
	if l.Epoch() == 0 {
		<-ctx.Done()
	}
	return make([]lease.Finding, len(queries)), ctx.Err()
}

func TestCheckOfALeaseIsRepeatedInTheNextEpoch(t *testing.T) {
	inWorld(t, func(t *testing.T, w *world) {
		leases := &pausedLeases{}
		w.leases = leases
		s := w.server()
		s.enable()
		ann, revoke := s.login("ann"), &pb.LeaseRevokeRequest{ID: 1}
		require.Equal(t, codes.Unavailable, status.Code(s.passes(ann, revoke)), "a member is unavailable")
		time.AfterFunc(time.Second, func() { leases.epoch.Add(1) })
		require.NoError(t, s.passes(ann, revoke))
	})
}
