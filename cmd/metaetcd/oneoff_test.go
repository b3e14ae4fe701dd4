package main

import (
	"bytes"
	"context"
	"fmt"
	"io"
	"net/http"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/client/pkg/v3/transport"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/server/v3/embed"

	"github.com/metaetcd/metaetcd/internal/testutil/tier"
	"github.com/metaetcd/metaetcd/metaetcdtest"
)

// followerFaults are the ways in which a server is away. Each returns its remedy.
var followerFaults = map[string]func(t *testing.T, n *metaetcdtest.Node, i int) func(){
	"off": func(_ *testing.T, n *metaetcdtest.Node, i int) func() {
		n.StopServer(i)
		return func() {}
	},
	"frozen": func(_ *testing.T, n *metaetcdtest.Node, i int) func() {
		n.CutServer(i)
		return n.Heal
	},
	"cut off": func(t *testing.T, n *metaetcdtest.Node, i int) func() {
		rejoin, cli := n.IsolateServer(i), n.Client(t)
		require.Eventually(t, func() bool {
			st, err := cli.Status(bounded(t), n.Endpoints()[i])
			return err == nil && st.Leader == 0
		}, waitTimeout, 20*time.Millisecond)
		return rejoin
	},
}

// A follower of each cluster is away. Nothing may wait for a timeout: that of the
// commands is longer than the test's. With -v, it shows how long each call takes.
func TestOneFollowerIsAway(t *testing.T) {
	tier.Set(t, tier.CI)
	t.Parallel()
	for name, fault := range followerFaults {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			cluster := metaetcdtest.New(t, 1, metaetcdtest.WithServers(3), metaetcdtest.WithCoordinatorServers(3), metaetcdtest.WithUnsafeNoFsync())
			with := func(args ...string) []string {
				return slices.Concat(flagsOf(cluster), args, []string{"--dial-timeout=1h"})
			}
			server := startServing(t, with("serve", "--listen-client-urls=http://127.0.0.1:0")...)
			cli := dial(t, server.url)
			var away []string
			for _, n := range cluster.Nodes() {
				follower := (n.Leader() + 1) % 3
				defer fault(t, n, follower)()
				away = append(away, "http://"+n.Endpoints()[follower])
			}
			namesAll := func(text string) {
				for _, url := range away {
					assert.Contains(t, text, url)
				}
			}
			var calls sync.WaitGroup
			timed := func(what string, call func(ctx context.Context) error) {
				ctx := bounded(t)
				calls.Go(func() {
					begin := time.Now()
					assert.NoError(t, call(ctx), what)
					t.Logf("%s: %v", what, time.Since(begin).Round(time.Millisecond))
				})
			}
			command := func(wantCode int, names bool, args ...string) {
				timed(strings.Join(args[:min(2, len(args))], " "), func(ctx context.Context) error {
					var out, side bytes.Buffer
					assert.Equal(t, wantCode, run(ctx, with(args...), &out, &side), "%q\n%s%s", args, &out, &side)
					if names {
						namesAll(side.String())
					}
					return ctx.Err()
				})
			}
			timed("Status", func(ctx context.Context) error {
				st, err := cli.Status(ctx, server.url)
				if err == nil {
					namesAll(strings.Join(st.Errors, "\n"))
				}
				return err
			})
			timed("Alarm", func(ctx context.Context) error { return errorOf(cli.AlarmDisarm(ctx, &clientv3.AlarmMember{})) })
			timed("Defragment", func(ctx context.Context) error {
				_, err := cli.Defragment(ctx, server.url)
				if name == "cut off" { // that needs no peers
					return err
				}
				if assert.Error(t, err) {
					namesAll(err.Error())
				}
				return ctx.Err()
			})
			timed("HashKV", func(ctx context.Context) error { return errorOf(cli.HashKV(ctx, server.url, 0)) })
			timed("Snapshot", func(ctx context.Context) error {
				resp, err := cli.SnapshotWithVersion(ctx)
				if err != nil {
					return err
				}
				defer func() { _ = resp.Snapshot.Close() }()
				return errorOf(io.Copy(io.Discard, resp.Snapshot))
			})
			command(1, true, "status")
			command(0, true, "member", "list")
			command(0, false, "check")
			command(0, false, "placement")
			command(0, false, "reshard", "status")
			command(0, false, "repair", "--yes")
			command(0, false, "snapshot", "save", filepath.Join(t.TempDir(), "backup.db"))
			for _, path := range []string{"/readyz", "/readyz", "/readyz", "/livez"} { // one for each server
				begin := time.Now()
				code, body := get(t, server.url+path)
				assert.Equal(t, http.StatusOK, code, "%s: %s", path, body)
				t.Logf("%s: %v", path, time.Since(begin).Round(time.Millisecond))
			}
			calls.Wait()
			require.EventuallyWithT(t, func(c *assert.CollectT) { // It has a deadline of its own, which a busy machine can miss.
				code, body := get(t, server.url+"/health")
				assert.Equal(c, http.StatusOK, code, body)
			}, waitTimeout, 100*time.Millisecond)
			timed("3 × Put and Compact", func(ctx context.Context) error {
				for range 3 {
					put, err := cli.Put(ctx, "k", "v")
					if err == nil {
						_, err = cli.Compact(ctx, put.Header.Revision, clientv3.WithCompactPhysical())
					}
					if err != nil {
						return err
					}
				}
				return nil
			})
			calls.Wait()
			require.EventuallyWithT(t, func(c *assert.CollectT) {
				metrics := scrapeBackup(t, server.url)
				var down []string
				for _, m := range regexp.MustCompile(`(?m)^metaetcd_server_up\{.*server="(.*)"\} 0$`).FindAllStringSubmatch(metrics, -1) {
					down = append(down, m[1])
				}
				assert.ElementsMatch(c, away, down)
				assert.Contains(c, metrics, "\netcd_server_has_leader 1\n")
				for _, name := range []string{
					"server_quota_backend_bytes", "mvcc_db_total_size_in_bytes", "mvcc_db_total_size_in_use_in_bytes",
					"debugging_mvcc_current_revision", `server_version\{server_version="3\.\d+\.\d+"\}`, `cluster_version\{cluster_version="3\.\d+"\}`,
				} {
					assert.Regexp(c, "\netcd_"+name+" [1-9]", metrics)
				}
			}, waitTimeout, 100*time.Millisecond)
			http.DefaultClient.CloseIdleConnections()
		})
	}
}

// The commands that change a meta cluster work too, also if the new etcds lack a
// follower.
func TestChangesWhileOneFollowerIsAway(t *testing.T) {
	tier.Set(t, tier.Long)
	t.Parallel()
	for name, fault := range followerFaults {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			three := []metaetcdtest.Option{metaetcdtest.WithServers(3), metaetcdtest.WithCoordinatorServers(3), metaetcdtest.WithUnsafeNoFsync()}
			cluster, source := metaetcdtest.New(t, 1, three...), metaetcdtest.Plain(t, three...)
			added, clock, replacement := cluster.Spare(), cluster.Spare(), cluster.Spare()
			etcd := source.Client(t)
			for i := range 20 {
				lease, err := etcd.Grant(bounded(t), 3600)
				require.NoError(t, err)
				require.NoError(t, errorOf(etcd.Put(bounded(t), fmt.Sprint("/", i), "v", clientv3.WithLease(lease.ID))))
			}
			for _, n := range append(cluster.Nodes(), source) {
				defer fault(t, n, (n.Leader()+1)%3)()
			}
			timed := func(args ...string) {
				begin := time.Now()
				succeed(t, append(flagsOf(cluster), args...)...)
				t.Logf("%s: %.14s: %v", name, strings.Join(args, " "), time.Since(begin).Round(time.Millisecond))
			}
			require.Contains(t, succeed(t, "placement", "--from="+urls(source), "--watch=100ms"), "all keys, 20,")
			timed("import", "--from="+urls(source))
			saved := t.TempDir()
			startBackup(t, saved, flagsOf(cluster)...)()
			for _, args := range [][]string{
				{"upgrade"},
				{"member", "add", "oak=" + urls(added)},
				{"member", "update", "oak=" + strings.ReplaceAll(urls(added), "127.0.0.1", "localhost")},
				{"coordinator", "replace", urls(clock)},
				{"member", "remove", "oak"},
			} {
				timed(args...)
			}
			lost := cluster.Members[0]
			lost.Cut()
			timed("member", "replace", "--yes", lost.Name()+"="+urls(replacement), "--from="+saved)
			moved := []string{"--coordinator=" + urls(clock), "--member=" + lost.Name() + "=" + urls(replacement)}
			require.Contains(t, succeed(t, append(moved, "placement")...), lost.Name()+", 20,")
		})
	}
}

func errorOf[T any](_ T, err error) error { return err }

// A member that is off neither hides another's alarm, nor passes for one without.
func TestAlarmsBesideAMemberThatIsOff(t *testing.T) {
	t.Parallel()
	cluster := metaetcdtest.New(t, 2, metaetcdtest.WithUnsafeNoFsync())
	server := startServing(t, append(flagsOf(cluster), "serve", "--listen-client-urls=http://127.0.0.1:0")...)
	cli := dial(t, server.url)
	_, err := pb.NewMaintenanceClient(cluster.Members[0].Client(t).ActiveConnection()).Alarm(bounded(t),
		&pb.AlarmRequest{Action: pb.AlarmRequest_ACTIVATE, MemberID: 1, Alarm: pb.AlarmType_NOSPACE})
	require.NoError(t, err)
	cluster.Members[1].Stop()

	listed, err := cli.AlarmList(bounded(t))
	require.NoError(t, err)
	require.Len(t, listed.Alarms, 1)
	disarmed, err := cli.AlarmDisarm(bounded(t), &clientv3.AlarmMember{})
	require.NoError(t, err)
	require.Len(t, disarmed.Alarms, 1)
	_, err = cli.AlarmList(bounded(t))
	require.ErrorContains(t, err, "member member-1: "+urls(cluster.Members[1]))
	require.Contains(t, scrapeBackup(t, server.url), "\netcd_server_has_leader 0\n")
}

// The certificates of makeCertificates last for an hour.
func TestCertificatesAreReported(t *testing.T) {
	t.Parallel()
	files := makeCertificates(t, t.TempDir())
	cluster := metaetcdtest.New(t, 1, metaetcdtest.WithUnsafeNoFsync(), metaetcdtest.WithEtcdConfig(func(cfg *embed.Config) {
		cfg.ListenClientUrls[0].Scheme = "https"
		cfg.ClientTLSInfo = transport.TLSInfo{CertFile: files.cert, KeyFile: files.key}
	}))
	member := "https://" + cluster.Members[0].Endpoint()
	args := []string{"--cacert=" + files.ca, "--coordinator=https://" + cluster.Coordinator.Endpoint(), "--member=ash=" + member}
	server := startServing(t, append(args, "serve", "--listen-client-urls=http://127.0.0.1:0")...)
	require.EventuallyWithT(t, func(c *assert.CollectT) {
		metrics := scrapeBackup(t, server.url)
		assert.Contains(c, metrics, `metaetcd_certificate_expiry_timestamp_seconds{certificate="`+files.ca+`",source="file"} `)
		assert.Contains(c, metrics, `metaetcd_certificate_expiry_timestamp_seconds{certificate="`+member+`",source="server"} `)
	}, waitTimeout, 100*time.Millisecond)

	o := call(t, append(args, "status")...)
	require.Zero(t, o.code, o.stderr)
	require.Contains(t, o.stderr, "warning: member ash: the certificate of "+member+" expires on ")
	require.Contains(t, o.stderr, "warning: the certificate in "+files.ca+" expires on ")

	other := makeCertificates(t, t.TempDir())
	require.Regexp(t, "not trusted .* check --from-cacert",
		fails(t, "placement", "--from="+member, "--from-cacert="+other.ca, "--dial-timeout=200ms").stderr)
}
