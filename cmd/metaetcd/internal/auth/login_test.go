package auth_test

import (
	"context"
	"encoding/base64"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"

	"github.com/metaetcd/metaetcd/cmd/metaetcd/internal/cli"
)

func jwtFlag(t *testing.T) string {
	t.Helper()
	key := filepath.Join(t.TempDir(), "key")
	require.NoError(t, os.WriteFile(key, []byte("a shared secret"), 0o600))
	return "--auth-token=jwt,sign-method=HS256,priv-key=" + key
}

func TestTokensWorkOnEveryServerUntilThePasswordChanges(t *testing.T) {
	for flag, rejection := range map[string]error{"--auth-token=simple": rpctypes.ErrGRPCInvalidAuthToken, jwtFlag(t): rpctypes.ErrGRPCAuthOldRevision} {
		inWorld(t, func(t *testing.T, w *world) {
			a := w.server(flag).enable()
			root, ann := a.login("root"), a.login("ann")
			b := w.server(flag)
			require.NoError(t, b.put(ann, "/ann/1"))

			require.NoError(t, errOf(a.UserDelete(root, &pb.AuthUserDeleteRequest{Name: "ann"})))
			require.ErrorIs(t, b.call(ann, &pb.LeaseGrantRequest{}, nil), rejection)
			root = a.login("root")
			require.NoError(t, errOf(a.UserAdd(root, &pb.AuthUserAddRequest{Name: "ann", Password: "ann-password"})))
			require.ErrorIs(t, b.call(ann, &pb.LeaseGrantRequest{}, nil), rejection, "another user of the same name")

			require.NoError(t, errOf(a.UserChangePassword(root, &pb.AuthUserChangePasswordRequest{Name: "root", Password: "new"})))
			require.ErrorIs(t, b.call(root, &pb.AuthUserListRequest{}, nil), rejection)
			require.ErrorIs(t, errOf(b.Authenticate(root, &pb.AuthenticateRequest{Name: "root", Password: "root-password"})), rpctypes.ErrGRPCAuthFailed)
			require.NoError(t, errOf(b.Authenticate(root, &pb.AuthenticateRequest{Name: "root", Password: "new"})))
		})
	}
}

func TestSimpleTokensExpireWhenUnused(t *testing.T) {
	inWorld(t, func(t *testing.T, w *world) {
		s := w.server("--auth-token-ttl=10").enable()
		used, unused := s.login("ann"), s.login("root")
		for range 3 {
			time.Sleep(9 * time.Second)
			require.NoError(t, s.put(used, "/ann/1"))
		}
		require.ErrorIs(t, s.put(unused, "/ann/1"), rpctypes.ErrGRPCInvalidAuthToken)
		time.Sleep(10 * time.Second)
		require.ErrorIs(t, s.put(used, "/ann/1"), rpctypes.ErrGRPCInvalidAuthToken)
	})
}

func TestOnlyIntactSimpleTokensAreValid(t *testing.T) {
	inWorld(t, func(t *testing.T, w *world) {
		s := w.server().enable()
		token := s.token("root")
		raw, err := base64.RawURLEncoding.DecodeString(token)
		require.NoError(t, err)
		for i := range raw {
			changed := []byte(string(raw))
			changed[i]++
			for _, bad := range [][]byte{changed, raw[:i]} {
				require.ErrorIs(t, s.put(withToken(t, base64.RawURLEncoding.EncodeToString(bad)), "k"), rpctypes.ErrGRPCInvalidAuthToken)
			}
		}
		root := withToken(t, "Bearer "+token)
		require.NoError(t, errOf(s.AuthEnable(root, &pb.AuthEnableRequest{})))
		require.NoError(t, errOf(s.AuthDisable(root, &pb.AuthDisableRequest{})))
		require.NoError(t, errOf(s.AuthEnable(root, &pb.AuthEnableRequest{})))
		require.ErrorIs(t, s.put(root, "k"), rpctypes.ErrGRPCInvalidAuthToken)
	})
}

// While no login can run, others fill their queue, and requests are still served.
func TestWaitingLoginsAreLimited(t *testing.T) {
	inWorld(t, func(t *testing.T, w *world) {
		s := w.server().enable()
		ann := s.login("ann")
		s.OccupyHashing()
		for password, fit := range map[string]int{"wrong": 4096, strings.Repeat("x", 1<<20): 15} {
			ctx, cancel := context.WithCancel(t.Context())
			login := func() error {
				return errOf(s.Authenticate(ctx, &pb.AuthenticateRequest{Name: "ann", Password: password}))
			}
			var logins sync.WaitGroup
			for range fit {
				logins.Go(func() { assert.ErrorContains(t, login(), "context canceled") })
			}
			time.Sleep(time.Second)
			require.ErrorIs(t, login(), rpctypes.ErrGRPCRequestTooManyRequests)
			require.NoError(t, s.put(ann, "/ann/1"))
			cancel()
			logins.Wait()
		}
	})
}

func TestSecretsAreNotLoggedOrReturned(t *testing.T) {
	for _, flag := range []string{"--auth-token=simple", jwtFlag(t)} {
		inWorld(t, func(t *testing.T, w *world) {
			s := w.server(flag).enable()
			token := s.token("root")
			root := withToken(t, token)
			output := fmt.Sprint(
				errOf(s.Authenticate(root, &pb.AuthenticateRequest{Name: "ann", Password: "wrong-password"})),
				errOf(s.Authenticate(root, &pb.AuthenticateRequest{Name: "ann-password"})),
				errOf(s.UserAdd(root, &pb.AuthUserAddRequest{Name: "ann", Password: "other-password"})),
				errOf(s.UserAdd(root, &pb.AuthUserAddRequest{Name: "bob", Password: strings.Repeat("long-password", 9)})),
				errOf(s.UserChangePassword(root, &pb.AuthUserChangePasswordRequest{Name: "ann", HashedPassword: "no-password-hash"})),
				errOf(s.UserChangePassword(root, &pb.AuthUserChangePasswordRequest{Name: "ann", Password: "new-password"})),
				s.put(withToken(t, token+"x"), "k"))
			for _, entry := range w.logs.All() {
				output += fmt.Sprintln(entry.Message, entry.ContextMap())
			}
			require.Contains(t, output, "rejected a login map[user:ann]")
			require.Contains(t, output, "by:root")
			for _, secret := range []string{"-password", "$2a$", base64.StdEncoding.EncodeToString([]byte("$2a$04")), token} {
				require.NotContains(t, output, secret)
			}
		})
	}
}

func TestBadFlagsAreRejected(t *testing.T) {
	for flag, want := range map[string]string{
		"--bcrypt-cost=3":        "between 4 and 31",
		"--auth-token-ttl=0":     "--auth-token-ttl is 0",
		"--auth-token=secret":    "want simple, or jwt",
		"--auth-token=jwt":       "want simple, or jwt",
		jwtFlag(t) + ",tll=1m":   "want simple, or jwt",
		jwtFlag(t) + "-missing":  "readable keys",
		jwtFlag(t) + ",ttl=soon": "invalid auth options",
	} {
		err := options(t, flag).Check()
		require.ErrorContains(t, err, want, flag)
		require.True(t, cli.IsUsage(err))
		require.NotContains(t, err.Error(), "secret")
	}
}
