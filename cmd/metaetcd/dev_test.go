package main

import (
	"encoding/json"
	"path/filepath"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/metaetcd/metaetcd/cmd/metaetcd/internal/command/status"
	"github.com/metaetcd/metaetcd/metaetcdtest"
)

// `metaetcd dev` keeps its data in a directory that it locks.
func TestDev(t *testing.T) {
	t.Parallel()
	dir := filepath.Join(t.TempDir(), "data")
	dev := func(more ...string) []string {
		return append([]string{"dev", "--data-dir=" + dir, "--listen-client-urls=http://127.0.0.1:0"}, more...)
	}
	first := startServing(t, dev("--members=2")...)
	put, err := dial(t, first.url).Put(t.Context(), "/kept", "yes")
	require.NoError(t, err)
	o := call(t, dev("--members=2")...)
	require.Equal(t, 1, o.code)
	require.Contains(t, o.stderr, "another process uses "+dir)
	require.Zero(t, first.stop())

	o = call(t, dev()...)
	require.Equal(t, 1, o.code)
	require.Contains(t, o.stderr, "holds a meta cluster with a different number of members")

	second := startServing(t, dev("--members=2")...)
	got, err := dial(t, second.url).Get(t.Context(), "/kept")
	require.NoError(t, err)
	require.Equal(t, "yes", string(got.Kvs[0].Value))
	require.Equal(t, put.Header.Revision, got.Kvs[0].ModRevision)
}

func TestStatus(t *testing.T) {
	t.Parallel()
	cluster := metaetcdtest.New(t, 2, metaetcdtest.WithUnsafeNoFsync())
	args := append([]string{"status", "--dial-timeout=1s"}, flagsOf(cluster)...)
	o := call(t, args...)
	require.Equal(t, 1, o.code)
	require.Contains(t, o.stderr, "no meta cluster on these members yet")

	put, err := cluster.Client(t).Put(t.Context(), "/a", "b")
	require.NoError(t, err)
	args[1] = "--dial-timeout=" + waitTimeout.String()
	var s status.Status
	require.NoError(t, json.Unmarshal([]byte(succeed(t, append(args, "-w=json")...)), &s))
	require.Equal(t, put.Header.Revision, s.Meta.Revision)
	require.Contains(t, []string{"held", "shared"}, s.Meta.Clock)
	require.Len(t, s.Servers, 3)
	require.Equal(t, s.Meta.Slots, s.Servers[1].Slots+s.Servers[2].Slots)
	for _, server := range s.Servers {
		require.True(t, server.Up && server.Leader, server)
		require.Positive(t, server.DBSize)
	}
	require.Regexp(t, `(?s)^META CLUSTER .*\n\nCLUSTER .*coordinator .*member-0 .* up .*member-1 `, succeed(t, append(args, "-w=table")...))

	cluster.Members[1].Stop()
	args[1] = "--dial-timeout=1s"
	o = call(t, args...)
	require.Equal(t, 1, o.code)
	require.Regexp(t, `member-1, http://\S+, down`, o.stdout)
	require.Contains(t, o.stderr, "member member-1")
}
