package node

import (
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

	"github.com/metaetcd/metaetcd/cmd/metaetcd/internal/command/node/nodetest"
	"github.com/metaetcd/metaetcd/cmd/metaetcd/internal/command/node/rules"
	"github.com/metaetcd/metaetcd/cmd/metaetcd/internal/space"
	"github.com/metaetcd/metaetcd/internal/cluster/configfile"
)

// x1 is the data of member 1 of cluster x, and whole is that cluster while all is well.
var x1 = rules.Data{Kind: rules.HasLog, ClusterID: 'x', MemberID: 1}

const whole = "*x! 1a 2b 3c, x! 1a 2b 3c, x! 1a 2b 3c"

// probeOf returns what a probe makes of a handler on the peer port.
func probeOf(t *testing.T, handlerAt func(rules.Address) http.Handler) rules.Answer {
	peer := httptest.NewUnstartedServer(nil)
	defer peer.Close()
	url := "http://" + peer.Listener.Addr().String()
	c := &cluster{servers: []rules.Address{{Host: "127.0.0.1", Client: url, Peer: url}}, probeTimeout: time.Minute}
	peer.Config.Handler = handlerAt(c.servers[0])
	peer.Start()
	require.NoError(t, c.connect(t.Context(), "", ""))
	defer c.close()
	return c.probe(t.Context(), -1)[0]
}

func placeholderAt(at rules.Address, says string) *placeholder {
	return &placeholder{
		self: at, endpoints: at.Client, says: says, why: func() string { return "a reason" },
		since: time.Now(), lastCall: map[rules.Caller]time.Time{},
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
	probe := func(handlerAt func(rules.Address) http.Handler) rules.State { return probeOf(t, handlerAt).State }
	require.Equal(t, rules.Empty, probe(func(at rules.Address) http.Handler { return placeholderAt(at, emptyWord) }))
	require.Equal(t, rules.Founding, probe(func(at rules.Address) http.Handler { return placeholderAt(at, foundingWord) }))
	require.Equal(t, rules.Silent, probe(func(at rules.Address) http.Handler { return placeholderAt(at, "a later release's") }))
	require.Equal(t, rules.Silent, probe(func(rules.Address) http.Handler { return placeholderAt(nodetest.AddressOf("b"), emptyWord) }))
	require.Equal(t, rules.Silent, probe(func(rules.Address) http.Handler { return http.NotFoundHandler() }))
	require.Equal(t, rules.Running, probe(func(at rules.Address) http.Handler { return etcd(`[{"id":1,"peerURLs":["` + at.Peer + `"]}]`) }))
	require.Equal(t, rules.Silent, probe(func(rules.Address) http.Handler { return etcd(`[{"id":1,"peerURLs":["https://b:2"]}]`) }))
}

func TestProbeReadsPlaceholders(t *testing.T) {
	members := nodetest.AnswerOf("a", "x 1a 2b?").Members
	a := probeOf(t, func(at rules.Address) http.Handler {
		p := placeholderAt(at, heldWord)
		p.has, p.stored, p.nonce = x1, rules.Stored{Members: members, Index: 7}, "n"
		return p
	})
	require.Equal(t, rules.Answer{
		Address: a.Address, State: rules.Held, ClusterID: 'x', MemberID: 1, Members: members,
		SameList: true, Index: 7, Why: "a reason", Nonce: "n",
	}, a)
}

// The files that the node has read at etcd's start do not show whom that has removed since.
func TestBothSidesAreAskedForRemovals(t *testing.T) {
	now := nodetest.Seen(x1, "*x! 1a 2b, x! 1a 2b, x! 3c")
	for i, gone := range map[int][]string{0: {"3"}, 2: {"1", "2"}} {
		etcd := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
			if slices.Contains(gone, strings.TrimPrefix(r.URL.Path, "/raft/stream/message/")) {
				w.WriteHeader(http.StatusGone)
			}
		}))
		defer etcd.Close()
		now.Servers[i].Peer = etcd.URL
	}
	s := &server{cluster: &cluster{http: &http.Client{}, probeTimeout: time.Minute}}
	s.askRemovals(t.Context(), &now)
	require.Equal(t, []uint64{1, 2}, now.Servers[2].Removed)
	require.Equal(t, []uint64{3}, now.Stored.Removed)
	require.False(t, now.IsDismissedBy(now.Servers[2]))
}

func TestPlaceholderRemembersRecentCallers(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		p := placeholderAt(nodetest.AddressOf("a"), emptyWord)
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
		require.Equal(t, []rules.Caller{{Peer: "https://z:2", ClusterID: 0x2b, MemberID: 0x1a}}, callers)

		<-time.After(rules.QuietTime)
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
		ask := func() (rules.State, time.Duration) {
			began := time.Now()
			a := s.ask(t.Context(), nodetest.AddressOf("a"), func(_ context.Context, at rules.Address) rules.Answer {
				if alive.Load() {
					<-time.After(4 * retryWait) // it is far away
					return rules.Answer{Address: at, State: rules.Empty}
				}
				<-time.After(probeTimeout)
				return rules.Answer{Address: at, Err: context.DeadlineExceeded}
			})
			took := time.Since(began)
			<-time.After(probeTimeout) // until no request is under way
			return a.State, took
		}
		expect := func(wantState rules.State, wantTime time.Duration) {
			t.Helper()
			got, took := ask()
			require.Equal(t, wantState, got)
			require.Equal(t, wantTime, took)
		}
		expect(rules.Silent, probeTimeout)
		expect(rules.Silent, retryWait)
		alive.Store(true)
		expect(rules.Silent, retryWait)
		expect(rules.Empty, 4*retryWait)
	})
}

func TestServerThatWasEmptyGetsTimeToStart(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var s silences
		require.False(t, s.note(nodetest.AnswerOf("a", "silent")).WasEmpty)
		require.False(t, s.note(nodetest.AnswerOf("a", "empty")).WasEmpty)
		require.True(t, s.note(nodetest.AnswerOf("a", "silent")).WasEmpty)
		<-time.After(startTime)
		require.False(t, s.note(nodetest.AnswerOf("a", "silent")).WasEmpty)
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
		s := &server{cluster: &cluster{name: "ash", servers: []rules.Address{nodetest.AddressOf("a")}}}
		n := &node{local: []*server{s}}
		s.publish(nodetest.Seen(x1, "*x! 1a"), rules.Decision{Action: rules.Run})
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
	path := nodetest.WriteFile(t, filepath.Join(t.TempDir(), "file.yaml"), "serve: {listen-metrics-urls: 'http://a:1'}")
	file, err := configfile.Read(path)
	require.NoError(t, err)
	n := &node{site: &site{file: file}, serve: []string{"serve"}, serveSocket: "/a b,c/s"}
	require.Equal(t, []string{"serve", "--listen-metrics-urls=http://a:1,unix:///a%20b%2Cc/s"}, n.serveCommand())
	n.serve = []string{"serve", "--listen-metrics-urls=http://b:1"}
	require.Equal(t, []string{"serve", "--listen-metrics-urls=http://b:1", "--listen-metrics-urls=unix:///a%20b%2Cc/s"}, n.serveCommand())
}

func TestFullMemberIsAnObstacle(t *testing.T) {
	obstacle, remedy := describeObstacle(&space.FullError{Members: []string{"birch"}})
	require.Equal(t, "member birch is full", obstacle)
	require.Equal(t, space.Remedy, remedy)
}

func TestFailedReplacementIsRepeatedSoon(t *testing.T) {
	var delay time.Duration
	for _, want := range []time.Duration{1, 2, 4, 8, 10, 10} {
		delay = nextDelay(delay, errors.New("a member is unavailable"))
		require.Equal(t, want*time.Second, delay)
	}
	require.Zero(t, nextDelay(delay, nil))
}
