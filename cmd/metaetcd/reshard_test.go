package main

import (
	"context"
	"io"
	"net/http"
	"os"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/metaetcd/metaetcd"
	"github.com/metaetcd/metaetcd/cmd/metaetcd/internal/command/member"
	"github.com/metaetcd/metaetcd/cmd/metaetcd/internal/command/reshard"
	"github.com/metaetcd/metaetcd/cmd/metaetcd/internal/command/status"
	"github.com/metaetcd/metaetcd/cmd/metaetcd/internal/roster"
	"github.com/metaetcd/metaetcd/internal/testutil/tier"
	"github.com/metaetcd/metaetcd/metaetcdtest"
)

// interrupter cancels a command once it has written a text.
type interrupter struct {
	strings.Builder
	at     string
	cancel context.CancelFunc
}

func (w *interrupter) Write(p []byte) (int, error) {
	n, err := w.Builder.Write(p)
	if strings.Contains(w.String(), w.at) {
		w.cancel()
	}
	return n, err
}

// interruptAt runs a command line until it reports a text, and returns all that it
// has reported.
func interruptAt(t *testing.T, text string, args ...string) string {
	t.Helper()
	ctx, cancel := context.WithTimeout(t.Context(), waitTimeout)
	defer cancel()
	stderr := &interrupter{at: text, cancel: cancel}
	require.Equal(t, 1, run(ctx, args, io.Discard, stderr), stderr.String())
	require.Contains(t, stderr.String(), text)
	return stderr.String()
}

func states(t roster.Topology) string {
	var all []string
	for _, m := range t.Members {
		all = append(all, m.Name+" "+string(m.State))
	}
	return strings.Join(all, ", ")
}

// An operator adds a member, and then moves everything to it. A server runs all the
// while, and the first file stays in use although none of its members is left.
func TestMoveWithTheCommands(t *testing.T) {
	tier.Set(t, tier.CI)
	t.Parallel()
	cluster := metaetcdtest.New(t, 2, metaetcdtest.WithUnsafeNoFsync(), metaetcdtest.WithSharding(metaetcd.Sharding{Segments: 3}))
	fill(t, cluster)
	zero, one, two := cluster.Members[0], cluster.Members[1], cluster.Spare()
	old, all := "--config="+fileOf(t, cluster, "segments: 3", zero, one), "--config="+fileOf(t, cluster, "", zero, one, two)
	serve := func(args ...string) *served {
		return startServing(t, append([]string{"serve", "--listen-client-urls=http://127.0.0.1:0"}, args...)...)
	}
	read := func(s *served) *clientv3.GetResponse {
		resp, err := dial(t, s.url).Get(bounded(t), "/", clientv3.WithPrefix())
		require.NoError(t, err)
		require.Len(t, resp.Kvs, 200)
		return resp
	}
	server := serve(old)
	read(server)
	add := []string{"member", "add", "member-2=" + urls(two), old}

	plan := printed[reshard.Plan](t, 0, "member", "add", "member-2", all, "--dry-run").Members
	require.Equal(t, int64(200_000), plan[0].Before.Bytes+plan[1].Before.Bytes)
	require.Equal(t, int64(200), plan[0].After.Keys+plan[1].After.Keys+plan[2].After.Keys)
	require.Equal(t, plan[2].After, plan[2].In)

	// An interrupted move stays under way, until it is aborted.
	require.Regexp(t, "interrupted; .*reshard continue.*reshard abort", interruptAt(t, "1/3 copying", append(add, "--rate=2kB/s")...))
	during := printed[status.Status](t, 0, "status", old)
	require.Equal(t, "member-0 active, member-1 active, member-2 joining", states(*during.Topology))
	require.Len(t, during.Servers, 4)
	require.Len(t, during.Topology.Processes, 1, "the server, but not the command")
	require.Equal(t, os.Getpid(), during.Topology.Processes[0].PID)
	require.Regexp(t, `(?m)^copying, \d+ of \d+, member-0 member-1 member-2\npid \d+, `, succeed(t, "reshard", "status", old))
	require.Regexp(t, "another move is under way.*reshard abort", fails(t, "member", "remove", "member-0", old).stderr)
	listing := serve(all) // as a process would whose credentials for the new member differ
	read(listing)
	require.Zero(t, listing.stop())
	require.Equal(t, "member-0 active, member-1 active", states(printed[roster.Topology](t, 0, "reshard", "abort", old)))
	require.Empty(t, storedOn(t, two))

	// The switch waits for a process that cannot reach the new member. The same
	// command continues the move.
	cluster.Client(t) // this one follows
	cfg := cluster.Config()
	cfg.Dial = nil
	lagging, err := metaetcd.New(bounded(t), cfg)
	require.NoError(t, err)
	interruptAt(t, `to reach ["member-2"]`, append(add, "--rate=200kB")...)
	require.NoError(t, lagging.Close())
	require.Equal(t, "member-0 active, member-1 active, member-2 active", states(printed[roster.Topology](t, 0, add...)))
	require.Len(t, storedOn(t, two), int(plan[2].After.Keys))
	read(server)
	setAlarm(t, two, pb.AlarmRequest_ACTIVATE)
	alarms, err := dial(t, server.url).AlarmDisarm(bounded(t), &clientv3.AlarmMember{})
	require.NoError(t, err)
	require.Len(t, alarms.Alarms, 1, "the server covers the new member")

	o := call(t, "member", "remove", "member-0", old)
	require.Zero(t, o.code, o.stderr)
	require.Contains(t, o.stderr, "Keep member-0 running")
	to := fileOf(t, cluster, "placement: [{prefix: /jobs/, members: [member-2]}]", two)
	interruptAt(t, "1/3 copying", "reshard", "--to", to, "--rate=2kB")
	require.Equal(t, "member-0 retired, member-1 retired, member-2 active", states(printed[roster.Topology](t, 0, "reshard", "continue", old)))
	_, err = dial(t, server.url).Compact(bounded(t), read(server).Header.Revision)
	require.NoError(t, err)
	require.Equal(t, "member-2 active", states(printed[roster.Topology](t, 0, "reshard", "status", old)))

	zero.Stop()
	_, err = one.Client(t).Delete(bounded(t), "", clientv3.WithPrefix()) // emptied, but still running
	require.NoError(t, err)
	_, err = dial(t, server.url).Defragment(bounded(t), server.url)
	require.NoError(t, err)
	reported, err := dial(t, server.url).Status(bounded(t), server.url)
	require.NoError(t, err)
	require.Empty(t, reported.Errors)
	code, body := get(t, server.url+"/health")
	require.Equal(t, http.StatusOK, code, body)
	for name, flags := range map[string][]string{
		"old file": {old}, "new file": {"--config=" + to}, "emptied member": {"--config=" + fileOf(t, cluster, "", one)},
		"old URLs": {"--coordinator=" + urls(cluster.Coordinator), "--members=" + urls(zero) + "," + urls(one)},
		"all URLs": {"--coordinator=" + urls(cluster.Coordinator), "--members=" + urls(zero) + "," + urls(two)},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			require.Len(t, printed[status.Status](t, 0, append(flags, "status")...).Servers, 2)
			require.Equal(t, []string{urls(two)}, printed[[]member.Member](t, 0, append(flags, "member", "list")...)[0].Endpoints)
			read(serve(flags...))
		})
	}
}
