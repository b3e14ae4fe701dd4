package engine_test

import (
	"context"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	"github.com/metaetcd/metaetcd/internal/bridge"
	"github.com/metaetcd/metaetcd/internal/engine"
	"github.com/metaetcd/metaetcd/internal/etcd/wire"
	"github.com/metaetcd/metaetcd/internal/testutil/fakemeta"
	"github.com/metaetcd/metaetcd/internal/testutil/kvtest"
)

// requiringLeader returns the context of a handler whose caller requires a
// leader. It ends after an hour.
func requiringLeader(t *testing.T) context.Context {
	ctx, cancel := context.WithTimeout(t.Context(), time.Hour)
	t.Cleanup(cancel)
	return metadata.NewIncomingContext(ctx, metadata.Pairs(rpctypes.MetadataRequireLeaderKey, rpctypes.MetadataHasLeader))
}

func TestRequireLeaderRejectsWhatNeedsTheCluster(t *testing.T) {
	fakemeta.Run(t, 2, func(t *testing.T, w fakemeta.World) {
		a, b := w.Key(0, 0), w.Key(1, 0)
		requests := []struct {
			req                 proto.Message
			member, coordinator bool // needs member 1, and the coordinator
		}{
			{&pb.RangeRequest{Key: []byte(a)}, false, true},
			{&pb.RangeRequest{Key: []byte(a), Serializable: true}, false, false},
			{&pb.RangeRequest{Key: []byte(b), Serializable: true}, true, false},
			{&pb.RangeRequest{Key: []byte("a"), RangeEnd: []byte("z")}, true, true},
			{&pb.PutRequest{Key: []byte(a)}, false, true},
			{&pb.PutRequest{Key: []byte(b)}, true, true},
			{kvtest.DeleteTxn(a, ""), false, true},
			{kvtest.Txn(kvtest.Put(a, "v"), kvtest.Get(b, "")), true, true},
			{&pb.CompactionRequest{}, false, true},
			{&pb.CompactionRequest{Physical: true}, true, true},
			{&pb.LeaseGrantRequest{}, false, true},
			{&pb.LeaseRevokeRequest{}, true, true},
			{&pb.LeaseTimeToLiveRequest{}, false, true},
			{&pb.LeaseTimeToLiveRequest{Keys: true}, true, true},
			{&pb.LeaseLeasesRequest{}, false, true},
		}
		check := func(memberLost, coordinatorLost bool) {
			t.Helper()
			for _, r := range requests {
				require.NoError(t, w.WithLeader(t.Context(), r.req, func(context.Context) error { return nil }), "no leader is required")
				served := false
				err := w.WithLeader(requiringLeader(t), r.req, func(context.Context) error { served = true; return nil })
				rejected := r.member && memberLost || r.coordinator && coordinatorLost
				require.Equal(t, !rejected, served, "%T %v", r.req, r.req)
				if rejected {
					require.ErrorIs(t, err, rpctypes.ErrNoLeader)
				}
			}
		}
		for i, setDown := range []func(bool){w.Cluster.Members[1].SetDown, w.Coordinator.SetDown} {
			setDown(true)
			time.Sleep(wire.NoLeaderAfter - time.Millisecond)
			check(false, false)
			time.Sleep(2 * time.Second)
			check(i == 0, i == 1)
			setDown(false)
			time.Sleep(3 * time.Second)
			check(false, false)
		}
	})
}

// The member applies a write and fails before it responds.
func TestRequireLeaderNeverDeniesAnAppliedWrite(t *testing.T) {
	fakemeta.Run(t, 2, func(t *testing.T, w fakemeta.World) {
		key, m := w.Key(1, 0), w.Cluster.Members[1]
		w.Put(key, "old")
		m.ShowUntil(m.Revision())
		w.Gates[1].Set(func(_ context.Context, _ proto.Message, do func() (proto.Message, error)) (proto.Message, error) {
			_, _ = do()
			m.SetDown(true)
			return nil, status.Error(codes.Unavailable, "the response was lost")
		})
		put := &pb.PutRequest{Key: []byte(key), Value: []byte("new")}
		err := w.WithLeader(requiringLeader(t), put, func(ctx context.Context) error {
			_, err := w.Writes.Put(ctx, put)
			return err
		})
		require.Contains(t, string(m.Get(key)), "new")
		require.ErrorIs(t, err, rpctypes.ErrTimeout)
		require.NotErrorIs(t, err, rpctypes.ErrNoLeader)
	})
}

func TestRequireLeaderEndsWaitingReadsAndKeepAlives(t *testing.T) {
	fakemeta.Run(t, 2, func(t *testing.T, w fakemeta.World) {
		w.Coordinator.SetDown(true)
		get := &pb.RangeRequest{Key: []byte(w.Key(1, 0))}
		err := w.WithLeader(requiringLeader(t), get, func(ctx context.Context) error {
			_, err := w.Reads.Range(ctx, get)
			return err
		})
		require.ErrorIs(t, err, rpctypes.ErrNoLeader)
		err = w.StreamWithLeader(requiringLeader(t), &pb.LeaseKeepAliveRequest{}, func(ctx context.Context) error {
			<-ctx.Done()
			return ctx.Err()
		})
		require.ErrorIs(t, err, rpctypes.ErrNoLeader)
	})
}

type watchService struct {
	pb.UnsafeWatchServer
	e *engine.Engine
}

func (s watchService) Watch(stream pb.Watch_WatchServer) error { return s.e.Process.Watch(stream) }

// leaderStream is a watch stream that requires a leader.
type leaderStream struct {
	t *testing.T
	pb.Watch_WatchClient
}

func openLeaderStream(t *testing.T, e *engine.Engine, keys ...string) leaderStream {
	t.Helper()
	stream, err := bridge.WatchClient(watchService{e: e}).Watch(clientv3.WithRequireLeader(requiringLeader(t)))
	require.NoError(t, err)
	s := leaderStream{t, stream}
	for _, key := range keys {
		s.create(key, 0)
	}
	return s
}

func (s leaderStream) create(key string, from int64) {
	s.t.Helper()
	create := &pb.WatchCreateRequest{Key: []byte(key), StartRevision: from}
	require.NoError(s.t, s.Send(&pb.WatchRequest{RequestUnion: &pb.WatchRequest_CreateRequest{CreateRequest: create}}))
	resp := s.next()
	require.True(s.t, resp.Created)
	require.False(s.t, resp.Canceled, "etcd rejects no valid watcher")
}

func (s leaderStream) cancel(id int64) {
	s.t.Helper()
	cancel := &pb.WatchRequest_CancelRequest{CancelRequest: &pb.WatchCancelRequest{WatchId: id}}
	require.NoError(s.t, s.Send(&pb.WatchRequest{RequestUnion: cancel}))
	require.True(s.t, s.next().Canceled)
}

func (s leaderStream) next() *pb.WatchResponse {
	s.t.Helper()
	resp, err := s.Recv()
	require.NoError(s.t, err)
	return resp
}

// requireReconnect expects the position of watcher 0, and an error after which
// clientv3 resumes.
func (s leaderStream) requireReconnect(position int64) {
	s.t.Helper()
	announced := map[int64]int64{}
	progress, err := s.Recv()
	for ; err == nil; progress, err = s.Recv() {
		require.Empty(s.t, progress.Events)
		require.False(s.t, progress.Canceled)
		announced[progress.WatchId] = progress.Header.Revision
	}
	require.GreaterOrEqual(s.t, announced[0], position)
	require.Equal(s.t, codes.Unavailable, status.Code(err))
	require.NotErrorIs(s.t, err, rpctypes.ErrGRPCNoLeader)
}

func TestRequireLeaderWatches(t *testing.T) {
	fakemeta.Run(t, 2, func(t *testing.T, w fakemeta.World) {
		a, b, m := w.Key(0, 0), w.Key(1, 0), w.Cluster.Members[1]
		healthy, lost, mixed := openLeaderStream(t, w.Engine, a), openLeaderStream(t, w.Engine, b), openLeaderStream(t, w.Engine, a, b)

		// Short outages do not add up, and the coordinator does not matter.
		for _, setDown := range []func(bool){m.SetDown, m.SetDown, w.Coordinator.SetDown, w.Coordinator.SetDown} {
			setDown(true)
			time.Sleep(4 * time.Second)
			setDown(false)
			time.Sleep(time.Second)
		}
		w.Put(b, "v")
		require.Len(t, lost.next().Events, 1)
		require.Len(t, mixed.next().Events, 1)

		rev := w.Put(w.Key(0, 1), "v")
		synctest.Wait()
		m.SetDown(true)
		began := time.Now()
		_, err := lost.Recv()
		require.ErrorIs(t, err, rpctypes.ErrGRPCNoLeader)
		require.WithinRange(t, time.Now(), began.Add(wire.NoLeaderAfter), began.Add(wire.NoLeaderAfter+time.Second))
		mixed.requireReconnect(rev)

		// The client tries another server now and then, and misses nothing in between.
		began = time.Now()
		resumed := openLeaderStream(t, w.Engine, a, b)
		time.Sleep(10 * time.Second)
		rev = w.Put(a, "v")
		require.Len(t, resumed.next().Events, 1)
		require.Len(t, healthy.next().Events, 1)
		resumed.requireReconnect(rev)
		require.Equal(t, 30*time.Second, time.Since(began))

		resumed = openLeaderStream(t, w.Engine, a, b)
		m.SetDown(false)
		w.Put(b, "v")
		require.Len(t, resumed.next().Events, 1)
	})
}

// A distant client takes seconds to resume its watchers, and the only one that can be
// served may be the last.
func TestAStreamWaitsForItsClientToResume(t *testing.T) {
	fakemeta.Run(t, 2, func(t *testing.T, w fakemeta.World) {
		const lostWatchers = 100
		healthy, lost := w.Key(0, 0), w.Key(1, 0)
		from := w.Put(lost, "v") + 1
		loseLeader(t, w, 1)
		w.Put(healthy, "v")
		stream := openLeaderStream(t, w.Engine)
		for range lostWatchers {
			stream.create(lost, from)
			time.Sleep(70 * time.Millisecond)
		}
		stream.create(healthy, from)
		require.Len(t, stream.next().Events, 1)

		stream.cancel(lostWatchers)
		_, err := stream.Recv()
		require.ErrorIs(t, err, rpctypes.ErrGRPCNoLeader)
	})
}

// loseLeader returns when a member counts as having no leader.
func loseLeader(t *testing.T, w fakemeta.World, member int) {
	t.Helper()
	stream := openLeaderStream(t, w.Engine, w.Key(member, 0))
	w.Cluster.Members[member].SetDown(true)
	_, err := stream.Recv()
	require.ErrorIs(t, err, rpctypes.ErrGRPCNoLeader)
}
