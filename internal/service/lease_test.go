package service

import (
	"context"
	"fmt"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/protobuf/proto"

	"github.com/metaetcd/metaetcd/internal/bridge"
	"github.com/metaetcd/metaetcd/internal/etcd/request"
	"github.com/metaetcd/metaetcd/internal/testutil/etcdfake"
	"github.com/metaetcd/metaetcd/internal/testutil/fakemeta"
)

// unchanged is an Errors that converts nothing.
type unchanged struct{}

func (unchanged) Status(err error) error { return err }

func (unchanged) OfRequest(_ context.Context, err error) error { return err }

func leasesOf(w fakemeta.World) *Lease { return &Lease{Process: w.Process, Errors: unchanged{}} }

// A grant succeeds even if the clock cannot be read for its header.
func TestGrantSucceedsWithoutClock(t *testing.T) {
	fakemeta.Run(t, 3, func(t *testing.T, w fakemeta.World) {
		put := &pb.PutRequest{Key: []byte(w.Key(0, 0))}
		var g fakemeta.Gate
		other := w.OpenWithGate(&g)
		for held := false; !held; held, _ = other.Clock.Held() {
			_, err := other.Writes.Do(t.Context(), &pb.TxnRequest{Success: []*pb.RequestOp{request.Put(put)}})
			require.NoError(t, err)
			time.Sleep(10 * time.Millisecond)
		}
		defer g.Freeze(func(proto.Message) bool { return true })()
		w.Cluster.Members[1].SetDown(true)
		begin := time.Now()
		resp, err := leasesOf(w).LeaseGrant(t.Context(), &pb.LeaseGrantRequest{TTL: 3600})
		require.NoError(t, err)
		require.GreaterOrEqual(t, resp.Header.Revision, w.Feeds.Closed())
		require.Less(t, time.Since(begin), 2*time.Second)
	})
}

// The header of a grant does not wait for a write in flight to an unavailable
// member.
func TestGrantDoesNotWaitForWritesInFlight(t *testing.T) {
	fakemeta.Run(t, 2, func(t *testing.T, w fakemeta.World) {
		ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
		defer cancel()
		defer w.Gates[1].Freeze(etcdfake.Writes)()
		put := &pb.PutRequest{Key: []byte(w.Key(1, 0))}
		go func() { _, _ = w.Writes.Do(ctx, &pb.TxnRequest{Success: []*pb.RequestOp{request.Put(put)}}) }()
		synctest.Wait() // the put has a stamp but cannot commit
		w.Cluster.Members[1].SetDown(true)
		resp, err := leasesOf(w).LeaseGrant(ctx, &pb.LeaseGrantRequest{TTL: 3600})
		require.NoError(t, err)
		require.GreaterOrEqual(t, resp.Header.Revision, w.Feeds.Closed())
	})
}

// Lease headers cover acknowledged writes, including those of another process
// that this one has not seen yet.
func TestLeaseHeadersCoverAcknowledgedWrites(t *testing.T) {
	fakemeta.Run(t, 2, func(t *testing.T, w fakemeta.World) {
		s, other := leasesOf(w), w.Open()
		acknowledged := func(i int) int64 {
			resp, err := other.Writes.Do(t.Context(), &pb.TxnRequest{Success: []*pb.RequestOp{request.Put(&pb.PutRequest{Key: []byte(w.Key(i%2, 0))})}})
			require.NoError(t, err)
			return resp.Header.Revision
		}
		for i := range 50 {
			rev := acknowledged(i)
			granted, err := s.LeaseGrant(t.Context(), &pb.LeaseGrantRequest{TTL: 3600})
			require.NoError(t, err)
			require.GreaterOrEqual(t, granted.Header.Revision, rev)
			rev = acknowledged(i)
			revoked, err := s.LeaseRevoke(t.Context(), &pb.LeaseRevokeRequest{ID: granted.ID})
			require.NoError(t, err)
			require.GreaterOrEqual(t, revoked.Header.Revision, rev)
		}
	})
}

// TimeToLive lists the keys that a cross-member transaction attached, although
// its parts are applied after it is acknowledged.
func TestTimeToLiveListsKeysOfCrossMemberTxn(t *testing.T) {
	fakemeta.Run(t, 2, func(t *testing.T, w fakemeta.World) {
		s := leasesOf(w)
		_, err := s.LeaseGrant(t.Context(), &pb.LeaseGrantRequest{ID: 7, TTL: 3600})
		require.NoError(t, err)
		txn, keys := &pb.TxnRequest{}, [][]byte{[]byte(w.Key(0, 0)), []byte(w.Key(1, 0))}
		for _, k := range keys {
			txn.Success = append(txn.Success, request.Put(&pb.PutRequest{Key: k, Value: []byte("attached"), Lease: 7}))
		}
		thaw := w.Gates[1].Freeze(func(r proto.Message) bool { return strings.Contains(fmt.Sprint(r), "attached\"") })
		_, err = w.Writes.Do(t.Context(), txn)
		require.NoError(t, err)
		time.AfterFunc(time.Second, thaw)
		resp, err := s.LeaseTimeToLive(t.Context(), &pb.LeaseTimeToLiveRequest{ID: 7, Keys: true})
		require.NoError(t, err)
		require.ElementsMatch(t, keys, resp.Keys)
	})
}

// Each request on a stream gets a response from a renewal that began after it,
// but a lease has only one renewal in flight.
func TestRepeatedKeepAlives(t *testing.T) {
	out := &outbox{woken: make(chan struct{}, 1), pending: map[int64]*pendingRenewals{}}
	a := out.expect(7, 1)
	require.NotNil(t, a)
	require.Nil(t, out.expect(7, 1))
	require.Nil(t, out.expect(7, 1))
	require.NotNil(t, out.expect(8, 2))
	require.True(t, out.add(a, &pb.LeaseKeepAliveResponse{ID: 7, TTL: 1}, nil))
	require.Len(t, out.responses, 1)
	require.False(t, out.add(a, &pb.LeaseKeepAliveResponse{ID: 7, TTL: 2}, nil))
	require.Len(t, out.responses, 3)
	require.Len(t, out.pending, 1)
	require.NotNil(t, out.expect(7, 1))
}

// A keep-alive for a new grant is neither delayed nor ended by an earlier one
// for the same ID, which waits for every member to confirm that the lease does
// not exist.
func TestKeepAliveForNewGrantSupersedesEarlierOne(t *testing.T) {
	fakemeta.Run(t, 2, func(t *testing.T, w fakemeta.World) {
		s := leasesOf(w)
		leases := clientv3.NewLeaseFromLeaseClient(bridge.LeaseClient(s), nil, time.Second)
		defer func() { _ = leases.Close() }()
		w.Cluster.Members[1].SetDown(true)
		ctx, cancel := context.WithTimeout(t.Context(), time.Second)
		defer cancel()
		early, err := leases.KeepAlive(ctx, 7)
		require.NoError(t, err)
		require.Nil(t, <-early)
		_, err = s.LeaseGrant(t.Context(), &pb.LeaseGrantRequest{ID: 7, TTL: 30})
		require.NoError(t, err)
		responses, err := leases.KeepAlive(t.Context(), 7)
		require.NoError(t, err)
		for range 3 {
			require.NotNil(t, <-responses)
		}
		w.Cluster.Members[1].SetDown(false)
		for range 3 {
			require.NotNil(t, <-responses)
		}
	})
}

// Responses in the order of their requests would let the live lease expire.
func TestKeepAliveOvertakesOneThatWaitsForAMember(t *testing.T) {
	fakemeta.Run(t, 2, func(t *testing.T, w fakemeta.World) {
		const unknown, live = 7, 8
		s := leasesOf(w)
		_, err := s.LeaseGrant(t.Context(), &pb.LeaseGrantRequest{ID: live, TTL: 30})
		require.NoError(t, err)
		w.Cluster.Members[1].SetDown(true)
		ctx, cancel := context.WithTimeout(t.Context(), 10*time.Second)
		defer cancel()
		stream, err := bridge.LeaseClient(s).LeaseKeepAlive(ctx)
		require.NoError(t, err)
		require.NoError(t, stream.Send(&pb.LeaseKeepAliveRequest{ID: unknown}))
		require.NoError(t, stream.Send(&pb.LeaseKeepAliveRequest{ID: live}))
		resp, err := stream.Recv()
		require.NoError(t, err)
		require.EqualValues(t, live, resp.ID)
	})
}
