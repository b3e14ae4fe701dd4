package auth_test

import (
	"strings"
	"sync"
	"testing"
	"testing/synctest"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
)

// The server's other limits do not apply to logins.
func TestLoginsThatWaitForTheStateAreLimited(t *testing.T) {
	inWorld(t, func(t *testing.T, w *world) {
		w.down = true
		s, large := w.server(), &pb.AuthenticateRequest{Password: strings.Repeat("x", 1<<20)}
		var logins sync.WaitGroup
		defer logins.Wait()
		for range 15 {
			logins.Go(func() { assert.Equal(t, codes.Unavailable, status.Code(errOf(s.Authenticate(t.Context(), large)))) })
		}
		synctest.Wait()
		require.ErrorIs(t, errOf(s.Authenticate(t.Context(), large)), rpctypes.ErrGRPCRequestTooManyRequests)
	})
}
