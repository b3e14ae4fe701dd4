package lease

import (
	"context"
	"testing"
	"testing/synctest"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/grpc"

	"github.com/metaetcd/metaetcd/internal/etcd/wire"
	"github.com/metaetcd/metaetcd/internal/format"
	"github.com/metaetcd/metaetcd/internal/testutil/etcdfake"
)

// faultyTimers imitates a coordinator that has a lagging server and is out of
// space. It loses the response to the first revocation.
type faultyTimers struct {
	*timers
	revoked int
}

func (*faultyTimers) LeaseLeases(context.Context, *pb.LeaseLeasesRequest, ...grpc.CallOption) (*pb.LeaseLeasesResponse, error) {
	return &pb.LeaseLeasesResponse{Leases: []*pb.LeaseStatus{{ID: 1000}}}, nil
}

func (*faultyTimers) LeaseGrant(context.Context, *pb.LeaseGrantRequest, ...grpc.CallOption) (*pb.LeaseGrantResponse, error) {
	return nil, rpctypes.ErrGRPCNoSpace
}

func (l *faultyTimers) LeaseRevoke(ctx context.Context, r *pb.LeaseRevokeRequest, opts ...grpc.CallOption) (*pb.LeaseRevokeResponse, error) {
	resp, err := l.timers.LeaseRevoke(ctx, r, opts...)
	if l.revoked++; l.revoked == 1 {
		return nil, rpctypes.ErrGRPCTimeout
	}
	return resp, err
}

// A granted lease is listed, whichever server lists the timers.
func TestLeasesOfAServerThatLags(t *testing.T) {
	w := newLeaseHarness(t, 1)
	_, _, err := w.open(nil).Grant(t.Context(), 7, 60)
	require.NoError(t, err)
	ids, err := w.open(nil, func(cfg *Config) { cfg.Lease = &faultyTimers{timers: w.timers} }).Leases(t.Context())
	require.NoError(t, err)
	require.Equal(t, []int64{7}, ids)
}

// A process that missed that a lease was revoked and granted again revokes the
// later grant.
func TestRevokeWithStaleCacheRevokesLaterGrant(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w := newLeaseHarness(t, 1)
		behind, other := w.open(nil, func(cfg *Config) { cfg.Lease = &faultyTimers{timers: w.timers} }), w.open(nil)
		_, _, err := other.Grant(t.Context(), 7, 60)
		require.NoError(t, err)
		require.NoError(t, behind.Load(t.Context(), 0))
		_, err = other.Revoke(t.Context(), 7)
		require.NoError(t, err)
		_, _, err = other.Grant(t.Context(), 7, 60)
		require.NoError(t, err)
		_, err = behind.Revoke(t.Context(), 7)
		require.NoError(t, err)
		require.Zero(t, w.sentinels())
		require.Zero(t, w.records(7))
	})
}

func TestTimerErrorsNameCoordinator(t *testing.T) {
	w := newLeaseHarness(t, 1)
	_, _, err := w.open(nil, func(cfg *Config) { cfg.Lease = &faultyTimers{timers: w.timers} }).Grant(t.Context(), 7, 60)
	require.ErrorIs(t, err, rpctypes.ErrNoSpace)
	require.ErrorAs(t, err, new(*wire.Error))
}

// One member has an older grant's record, and another a dead record of the new grant.
func TestADeadGrantEndsWithoutReapingAnOlderOne(t *testing.T) {
	w := newLeaseHarness(t, 2)
	older, rec := liveRecord(1000, 60), liveRecord(1001, 60)
	etcdfake.Seed(t, w.coordinator, sentinelKey(7), rec.Encode())
	etcdfake.Seed(t, w.members[0], format.LeaseKey(7), older.Encode())
	etcdfake.Seed(t, w.members[1], format.LeaseKey(7), deadRecord(rec).Encode())
	l := w.open(nil)
	require.ErrorIs(t, l.establish(t.Context(), 7, rec, l.checkSentinel, required{late: true}), errGone)
	require.Equal(t, older.Encode(), w.members[0].Get(string(format.LeaseKey(7))))
}
