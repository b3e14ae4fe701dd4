package main

import (
	"fmt"
	"net/http"
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
	"google.golang.org/grpc/metadata"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/metaetcd/metaetcd/internal/testutil/tier"
	"github.com/metaetcd/metaetcd/metaetcdtest"
)

func TestAuditLogNamesTheAuthor(t *testing.T) {
	tier.Set(t, tier.CI)
	t.Parallel()
	file := filepath.Join(t.TempDir(), "audit.log")
	flags := append([]string{"serve", anyPort, "--bcrypt-cost=4"}, flagsOf(metaetcdtest.New(t, 2, metaetcdtest.WithUnsafeNoFsync()))...)
	require.Contains(t, call(t, append(flags, "--audit-log-path="+file+"/missing")...).stderr, "--audit-log-path: open")
	server := startServing(t, append(flags, "--audit-log-path="+file)...)
	ctx, cli := t.Context(), dial(t, server.url)
	must := func(_ any, err error) {
		t.Helper()
		require.NoError(t, err)
	}
	must(cli.UserAdd(ctx, "root", "secret"))
	must(cli.UserGrantRole(ctx, "root", "root"))
	must(cli.UserAdd(ctx, "ann", "secret"))
	must(cli.RoleAdd(ctx, "app"))
	must(cli.RoleGrantPermission(ctx, "app", "/a/", "/a0", clientv3.PermissionType(clientv3.PermReadWrite)))
	must(cli.UserGrantRole(ctx, "ann", "app"))
	must(cli.AuthEnable(ctx))
	_, err := cli.Authenticate(ctx, "secret", "ann")
	require.ErrorIs(t, err, rpctypes.ErrAuthFailed)
	login, err := cli.Authenticate(ctx, "ann", "secret")
	require.NoError(t, err)
	ctx = metadata.AppendToOutgoingContext(ctx, rpctypes.TokenFieldNameGRPC, login.Token)

	put, err := cli.Put(ctx, "/a/1", "secret")
	require.NoError(t, err)
	must(cli.Get(ctx, "/a/", clientv3.WithPrefix()))
	_, err = cli.Get(ctx, "/b")
	require.ErrorIs(t, err, rpctypes.ErrPermissionDenied)
	require.True(t, (<-cli.Watch(ctx, "/c")).Canceled)
	snapshot, err := pb.NewMaintenanceClient(cli.ActiveConnection()).Snapshot(ctx, &pb.SnapshotRequest{})
	require.NoError(t, err)
	_, err = snapshot.Recv()
	require.ErrorIs(t, err, rpctypes.ErrGRPCPermissionDenied)
	body := strings.NewReader(`{"key":"L2Ev","range_end":"L2Ew","prev_kv":true}`)
	req, err := http.NewRequestWithContext(ctx, http.MethodPost, server.url+"/v3/kv/deleterange", body)
	require.NoError(t, err)
	req.Header.Set("Authorization", login.Token)
	req.Close = true
	resp, err := http.DefaultClient.Do(req)
	require.NoError(t, err)
	require.NoError(t, resp.Body.Close())
	require.Zero(t, server.stop())

	text, err := os.ReadFile(file)
	require.NoError(t, err)
	require.Contains(t, string(text), fmt.Sprintf(`"method":"Put","revision":%d,`, put.Header.Revision))
	require.Equal(t, strings.Count(string(text), "\n"), strings.Count(string(text), `"client":"127.0.0.1:`))
	require.Equal(t, `{"method":"UserAdd","outcome":"ok","target":{"user":"root"}}
{"method":"UserGrantRole","outcome":"ok","target":{"user":"root","role":"root"}}
{"method":"UserAdd","outcome":"ok","target":{"user":"ann"}}
{"method":"RoleAdd","outcome":"ok","target":{"role":"app"}}
{"method":"RoleGrantPermission","outcome":"ok","target":{"key":"/a/","end":"/a0","role":"app","permission":"READWRITE"}}
{"method":"UserGrantRole","outcome":"ok","target":{"user":"ann","role":"app"}}
{"method":"AuthEnable","outcome":"ok"}
{"method":"Authenticate","outcome":"refused","error":"etcdserver: authentication failed, invalid user ID or password"}
{"user":"ann","method":"Put","outcome":"ok","changes":[{"op":"put","key":"/a/1"}]}
{"user":"ann","method":"Range","outcome":"refused","error":"etcdserver: permission denied","target":{"key":"/b"}}
{"user":"ann","method":"Watch","outcome":"refused","error":"etcdserver: permission denied","target":{"key":"/c"}}
{"user":"ann","method":"Snapshot","outcome":"refused","error":"etcdserver: permission denied"}
{"user":"ann","method":"DeleteRange","outcome":"ok","changes":[{"op":"delete","key":"/a/","end":"/a0","deleted":1}]}
`, regexp.MustCompile(`"(time|client|revision)":[^,]*,`).ReplaceAllString(string(text), ""))
}
