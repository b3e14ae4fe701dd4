package node

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"net"
	"net/http"
	"net/http/httptest"
	"path/filepath"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
	"go.uber.org/zap"

	"github.com/metaetcd/metaetcd/internal/cluster/configfile"
)

// runOnce runs a script as the child, without its delay, and waits for its end.
func runOnce(t *testing.T, c *child, script string) {
	c.notBefore = time.Time{}
	c.start([]string{"sh", "-c", script})
	<-c.process.done
	require.False(t, c.running())
}

func TestChildIsNotStartedInATightLoop(t *testing.T) {
	var output bytes.Buffer
	c := (&node{output: &output, metrics: newMetrics()}).newChild("ash", zap.NewNop())
	for _, withheld := range []string{"ETCD_NAME", "HTTPS_PROXY", "http_proxy"} {
		t.Setenv(withheld, "another")
	}
	for _, want := range []time.Duration{1, 2, 4, 8, 16, 16} {
		output.Reset()
		runOnce(t, c, `echo '{"msg":"a"}'; printf "b$ETCD_NAME$HTTPS_PROXY$http_proxy" >&2; exit 1`)
		require.Equal(t, want*time.Second, c.delay)
		require.Equal(t, "{\"child\":\"ash\",\"msg\":\"a\"}\nash: b\n", output.String())
	}
	c.start([]string{"true"})
	require.Nil(t, c.process)
}

func TestOnlyRepeatedBlameCondemnsTheData(t *testing.T) {
	const blaming, full = "echo 'panic: invalid database'", "echo 'panic: no space left on device'"
	c := (&node{output: new(bytes.Buffer), metrics: newMetrics()}).newChild("ash", zap.NewNop())
	for i, script := range []string{blaming, full, blaming, blaming} {
		runOnce(t, c, script)
		require.Equal(t, condition{exits: i + 1}, c.condition())
	}
	runOnce(t, c, blaming)
	require.Equal(t, condition{exits: 5, damage: "invalid database"}, c.condition())
	c.failed(&process{began: time.Now().Add(-2 * stableTime), damage: "crc mismatch"})
	require.Equal(t, condition{exits: 1, damage: "crc mismatch"}, c.condition(), "a slow start ends no blame")
	c.resetExits()
	require.Zero(t, c.condition())
}

func TestLastWords(t *testing.T) {
	for line, want := range map[string]string{
		`{"level":"panic","msg":"failed to open database","error":"invalid database"}`:     "invalid database",
		`{"level":"fatal","msg":"failed to read WAL","error":"walpb: crc mismatch"}`:       "crc mismatch",
		"2030-01-01T00:00:00Z\tfatal\tfailed to read WAL: crc mismatch":                    "crc mismatch",
		`{"level":"fatal","error":"adjusted commit index 9 exceeds the last WAL entry"}`:   "adjusted commit index 9 exceeds",
		`panic: tocommit(9) is out of range [lastIndex(7)]`:                                "tocommit(9) is out of range",
		`{"level":"fatal","msg":"failed to save","error":"no space left on device"}`:       "",
		`{"level":"panic","msg":"failed to open database","error":"permission denied"}`:    "",
		`{"level":"warn","msg":"apply request took too long","key":"panic: crc mismatch"}`: "",
	} {
		require.Equal(t, want, damageIn([]byte(line)), line)
	}
}

// probeOf returns what a probe makes of a handler on the peer port.
func probeOf(t *testing.T, handlerAt func(address) http.Handler) answer {
	peer := httptest.NewUnstartedServer(nil)
	defer peer.Close()
	url := "http://" + peer.Listener.Addr().String()
	c := &cluster{servers: []address{{host: "127.0.0.1", client: url, peer: url}}, probeTimeout: time.Minute}
	peer.Config.Handler = handlerAt(c.servers[0])
	peer.Start()
	require.NoError(t, c.connect(t.Context(), "", ""))
	defer c.close()
	return c.probe(t.Context(), -1)[0]
}

func placeholderAt(at address, says string) *placeholder {
	return &placeholder{
		self: at, endpoints: at.client, says: says, why: func() string { return "a reason" },
		since: time.Now(), lastCall: map[caller]time.Time{},
	}
}

// All servers have one certificate, so an outdated DNS record can lead to any of them.
func TestProbeIgnoresStrangers(t *testing.T) {
	etcd := func(members string) http.Handler {
		return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
			if r.URL.Path == "/members" {
				w.Header().Set(clusterIDHeader, "a1")
				_, _ = w.Write([]byte(members))
			}
		})
	}
	probe := func(handlerAt func(address) http.Handler) state { return probeOf(t, handlerAt).state }
	require.Equal(t, empty, probe(func(at address) http.Handler { return placeholderAt(at, emptyWord) }))
	require.Equal(t, founding, probe(func(at address) http.Handler { return placeholderAt(at, foundingWord) }))
	require.Equal(t, silent, probe(func(at address) http.Handler { return placeholderAt(at, "a later release's") }))
	require.Equal(t, silent, probe(func(address) http.Handler { return placeholderAt(addressOf("b"), emptyWord) }))
	require.Equal(t, silent, probe(func(address) http.Handler { return http.NotFoundHandler() }))
	require.Equal(t, running, probe(func(at address) http.Handler { return etcd(`[{"id":1,"peerURLs":["` + at.peer + `"]}]`) }))
	require.Equal(t, silent, probe(func(address) http.Handler { return etcd(`[{"id":1,"peerURLs":["https://b:2"]}]`) }))
}

func TestProbeReadsPlaceholders(t *testing.T) {
	members := answerOf("a", "x 1a 2b?").members
	a := probeOf(t, func(at address) http.Handler {
		p := placeholderAt(at, heldWord)
		p.has, p.stored, p.nonce = x1, stored{members: members, index: 7}, "n"
		return p
	})
	require.Equal(t, answer{
		address: a.address, state: held, clusterID: 'x', memberID: 1, members: members,
		sameList: true, index: 7, why: "a reason", nonce: "n",
	}, a)

	a = probeOf(t, func(at address) http.Handler { // as release 0.5 answers
		return http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
			w.Header().Set("Metaetcd-State", "empty")
			w.Header().Set("Metaetcd-Server", at.client)
			w.Header().Set("Metaetcd-Endpoints", at.client)
			http.Error(w, "some text", http.StatusServiceUnavailable)
		})
	})
	require.Equal(t, answer{address: a.address, state: empty, sameList: true}, a)
}

// The files that the node has read at etcd's start do not show whom that has removed since.
func TestBothSidesAreAskedForRemovals(t *testing.T) {
	now := seen(x1, "*x! 1a 2b, x! 1a 2b, x! 3c")
	for i, gone := range map[int][]string{0: {"3"}, 2: {"1", "2"}} {
		etcd := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
			if slices.Contains(gone, strings.TrimPrefix(r.URL.Path, "/raft/stream/message/")) {
				w.WriteHeader(http.StatusGone)
			}
		}))
		defer etcd.Close()
		now.servers[i].peer = etcd.URL
	}
	s := &server{cluster: &cluster{http: &http.Client{}, probeTimeout: time.Minute}}
	s.askRemovals(t.Context(), &now)
	require.Equal(t, []uint64{1, 2}, now.servers[2].removed)
	require.Equal(t, []uint64{3}, now.stored.removed)
	require.False(t, now.isDismissedBy(now.servers[2]))
}

func TestPlaceholderRemembersRecentCallers(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		p := placeholderAt(addressOf("a"), emptyWord)
		call := func(headers ...string) {
			r := httptest.NewRequest(http.MethodGet, "/", nil)
			for i, value := range headers {
				r.Header.Set([]string{fromHeader, clusterIDHeader, peerURLsHeader}[i], value)
			}
			p.ServeHTTP(httptest.NewRecorder(), r)
		}
		call("1a", "2b", "https://z:2")
		call() // a node
		listened, callers := p.calls()
		require.False(t, listened)
		require.Equal(t, []caller{{peer: "https://z:2", clusterID: 0x2b, memberID: 0x1a}}, callers)

		<-time.After(quietTime)
		listened, callers = p.calls()
		require.True(t, listened)
		require.Empty(t, callers)
	})
}

func TestDeadHostDelaysOnlyOneProbe(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var (
			s     silences
			alive atomic.Bool
		)
		ask := func() (state, time.Duration) {
			began := time.Now()
			a := s.ask(t.Context(), addressOf("a"), func(_ context.Context, at address) answer {
				if alive.Load() {
					<-time.After(4 * retryWait) // it is far away
					return answer{address: at, state: empty}
				}
				<-time.After(probeTimeout)
				return answer{address: at, err: context.DeadlineExceeded}
			})
			took := time.Since(began)
			<-time.After(probeTimeout) // until no request is under way
			return a.state, took
		}
		expect := func(wantState state, wantTime time.Duration) {
			t.Helper()
			got, took := ask()
			require.Equal(t, wantState, got)
			require.Equal(t, wantTime, took)
		}
		expect(silent, probeTimeout)
		expect(silent, retryWait)
		alive.Store(true)
		expect(silent, retryWait)
		expect(empty, 4*retryWait)
	})
}

func TestServerThatWasEmptyGetsTimeToStart(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var s silences
		require.False(t, s.note(answerOf("a", "silent")).wasEmpty)
		require.False(t, s.note(answerOf("a", "empty")).wasEmpty)
		require.True(t, s.note(answerOf("a", "silent")).wasEmpty)
		<-time.After(startTime)
		require.False(t, s.note(answerOf("a", "silent")).wasEmpty)
	})
}

// readyzOf returns the status and the body of a node's /readyz.
func readyzOf(n *node) string {
	w := httptest.NewRecorder()
	n.readyz(w, httptest.NewRequest(http.MethodGet, "/readyz", nil))
	return fmt.Sprint(w.Code, " ", w.Body)
}

func TestLookThatHangsEndsReadiness(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := &server{cluster: &cluster{name: "ash", servers: []address{addressOf("a")}}}
		n := &node{local: []*server{s}}
		s.publish(seen(x1, "*x! 1a"), decision{action: run})
		require.Equal(t, "200 [+]ash ok\n", readyzOf(n))
		<-time.After(stallTime + time.Second)
		require.Regexp(t, "^503 .*disk hangs", readyzOf(n))
		require.True(t, s.health().stuck)
	})
}

func TestReadinessIncludesServe(t *testing.T) {
	// The directory's name is too long for a socket.
	n := &node{site: &site{dir: filepath.Join(t.TempDir(), strings.Repeat("x", 200))}, serve: []string{"serve"}}
	cleanUp, err := n.placeServeSocket()
	require.NoError(t, err)
	defer cleanUp()
	require.Regexp(t, "^503 .*serve failed: it does not answer", readyzOf(n))

	listener, err := net.Listen("unix", n.serveSocket)
	require.NoError(t, err)
	var ready atomic.Bool
	serve := serveHTTP(listener, http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if r.URL.Path != "/readyz" || !ready.Load() {
			http.Error(w, "waiting for its clusters", http.StatusServiceUnavailable)
		}
	}))
	defer func() { _ = serve.Close() }()
	require.Regexp(t, "^503 .*serve failed: .*waiting for its clusters", readyzOf(n))
	ready.Store(true)
	require.Equal(t, "200 [+]serve ok\n", readyzOf(n))
}

func TestServeKeepsItsOwnMetricsURLs(t *testing.T) {
	file, err := configfile.Read(writeFile(t, filepath.Join(t.TempDir(), "file.yaml"), "serve: {listen-metrics-urls: 'http://a:1'}"))
	require.NoError(t, err)
	n := &node{site: &site{file: file}, serve: []string{"serve"}, serveSocket: "/a b,c/s"}
	require.Equal(t, []string{"serve", "--listen-metrics-urls=http://a:1,unix:///a%20b%2Cc/s"}, n.serveCommand())
	n.serve = []string{"serve", "--listen-metrics-urls=http://b:1"}
	require.Equal(t, []string{"serve", "--listen-metrics-urls=http://b:1", "--listen-metrics-urls=unix:///a%20b%2Cc/s"}, n.serveCommand())
}

func TestFailedReplacementIsRepeatedSoon(t *testing.T) {
	var delay time.Duration
	for _, want := range []time.Duration{1, 2, 4, 8, 10, 10} {
		delay = nextDelay(delay, errors.New("a member is unavailable"))
		require.Equal(t, want*time.Second, delay)
	}
	require.Zero(t, nextDelay(delay, nil))
}
