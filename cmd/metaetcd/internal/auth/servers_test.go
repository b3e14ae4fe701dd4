package auth_test

import (
	"fmt"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
)

// The other server has just read the state, or is still waiting for an old one,
// when the change is stored.
func TestAcknowledgedChangesHoldOnEveryServer(t *testing.T) {
	for _, delay := range []time.Duration{0, 70 * time.Millisecond, time.Second} {
		inWorld(t, func(t *testing.T, w *world) {
			a, b := w.server(), w.server()
			a.addUsers()
			var requests sync.WaitGroup
			defer requests.Wait()
			read := func() {
				time.Sleep(2 * time.Second)
				w.locked(func() { w.loadDelay = delay })
				requests.Go(func() { _ = b.put(t.Context(), "/ann/1") })
				time.Sleep(time.Millisecond)
				w.locked(func() { w.loadDelay = 0 })
			}

			read()
			require.False(t, w.excluded)
			require.NoError(t, errOf(a.AuthEnable(t.Context(), &pb.AuthEnableRequest{})))
			require.True(t, w.excluded)
			require.ErrorIs(t, b.put(t.Context(), "/ann/1"), rpctypes.ErrGRPCUserEmpty)

			root, ann := a.login("root"), a.login("ann")
			require.NoError(t, b.put(ann, "/ann/1"))
			read()
			require.NoError(t, errOf(a.UserRevokeRole(root, &pb.AuthUserRevokeRoleRequest{Name: "ann", Role: "ann"})))
			require.ErrorIs(t, b.put(ann, "/ann/1"), rpctypes.ErrGRPCPermissionDenied)
		})
	}
}

func TestServerWithoutTheStateRejectsRequests(t *testing.T) {
	inWorld(t, func(t *testing.T, w *world) {
		s := w.server()
		require.NoError(t, s.put(t.Context(), "k"))
		w.locked(func() { w.down = true })
		time.Sleep(time.Second)
		for _, s := range []server{s, s, w.server()} {
			err := s.put(t.Context(), "k")
			require.Equal(t, codes.Unavailable, status.Code(err))
			require.NotContains(t, err.Error(), "ash")
		}
		require.Equal(t, 2, w.logs.FilterMessageSnippet("cannot read").Len(), "once for each server")
		leader := metadata.NewIncomingContext(t.Context(), metadata.Pairs(rpctypes.MetadataRequireLeaderKey, rpctypes.MetadataHasLeader))
		require.ErrorIs(t, s.put(leader, "k"), rpctypes.ErrGRPCNoLeader)

		w.locked(func() { w.down = false })
		require.NoError(t, s.put(t.Context(), "k"))

		w.locked(func() { w.generation, w.value = 1, []byte("\x02") })
		time.Sleep(time.Second)
		require.Equal(t, codes.Unavailable, status.Code(s.put(t.Context(), "k")), "a state in an unknown format")
	})
}

func TestSteadyRequestsDoNotWaitForTheStorage(t *testing.T) {
	inWorld(t, func(t *testing.T, w *world) {
		w.loadDelay = 10 * time.Millisecond
		s := w.server()
		require.NoError(t, s.put(t.Context(), "k"))
		begin := time.Now()
		for range 1000 {
			require.NoError(t, s.put(t.Context(), "k"))
			time.Sleep(time.Millisecond)
			synctest.Wait() // a request that races with the end of a read may start another
		}
		require.Equal(t, time.Second, time.Since(begin))
		time.Sleep(time.Hour)
		w.locked(func() { require.LessOrEqual(t, w.loads, 21) })
	})
}

func TestConcurrentChangesAreAllKept(t *testing.T) {
	inWorld(t, func(t *testing.T, w *world) {
		w.loadDelay = time.Millisecond
		servers := []server{w.server(), w.server(), w.server()}
		var changes sync.WaitGroup
		for i := range 30 {
			changes.Go(func() {
				assert.NoError(t, errOf(servers[i%3].RoleAdd(t.Context(), &pb.AuthRoleAddRequest{Name: fmt.Sprint(i)})))
			})
		}
		changes.Wait()
		list, err := servers[0].RoleList(t.Context(), &pb.AuthRoleListRequest{})
		require.NoError(t, err)
		require.Len(t, list.Roles, 30)
	})
}

// The interceptor may have admitted the request before authentication was enabled.
func TestChangeIsCheckedAgainstTheStateThatItReplaces(t *testing.T) {
	inWorld(t, func(t *testing.T, w *world) {
		s := w.server().enable()
		require.ErrorIs(t, errOf(s.AuthDisable(t.Context(), &pb.AuthDisableRequest{})), rpctypes.ErrGRPCUserEmpty)
		require.ErrorIs(t, errOf(s.AuthDisable(s.login("ann"), &pb.AuthDisableRequest{})), rpctypes.ErrGRPCPermissionDenied)
	})
}
