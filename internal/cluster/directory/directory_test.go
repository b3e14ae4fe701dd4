package directory_test

import (
	"context"
	"slices"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/metaetcd/metaetcd/internal/cluster/directory"
	"github.com/metaetcd/metaetcd/internal/cluster/topology"
	"github.com/metaetcd/metaetcd/internal/format"
	"github.com/metaetcd/metaetcd/internal/testutil/etcdfake"
)

// site is a network of etcds, and a directory whose coordinator is switched off.
type site struct {
	etcdfake.Network
	*directory.Directory
	t *testing.T

	mu     sync.Mutex
	dialed []*clientv3.Client
}

// onSite runs a test with the configured members, each given as NAME=HOST.
func onSite(t *testing.T, members []string, test func(s *site)) {
	synctest.Test(t, func(t *testing.T) {
		s := &site{t: t}
		t.Cleanup(s.Network.Close)
		cfg := directory.Config{Coordinator: s.client(url("off")), Dial: s.dial}
		for _, m := range members {
			name, host, _ := strings.Cut(m, "=")
			cfg.Members = append(cfg.Members, directory.Member{Name: name, Client: s.client(url(host))})
		}
		s.Directory = directory.New(cfg)
		t.Cleanup(s.Directory.Close)
		test(s)
	})
}

func url(host string) []string { return []string{"http://" + host + ":2379"} }

func (s *site) client(endpoints []string) *clientv3.Client {
	cli, err := s.Client(endpoints...)
	require.NoError(s.t, err)
	s.t.Cleanup(func() { _ = cli.Close() })
	return cli
}

func (s *site) dial(_ context.Context, _ string, endpoints []string) (*clientv3.Client, error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	cli, err := s.Client(endpoints...)
	s.dialed = append(s.dialed, cli)
	return cli, err
}

// start starts an etcd that has a topology as the named member.
func (s *site) start(host, name string, t format.TopologyRecord) {
	etcd := etcdfake.New(1)
	t.Member = name
	_, err := etcd.Client(nil).Put(s.t.Context(), &pb.PutRequest{Key: []byte(format.KeyTopology), Value: t.Encode()})
	require.NoError(s.t, err)
	s.Point(host+":2379", etcd)
}

// version returns a topology with members that are each given as NAME=HOST. The name
// is a letter, which gives the number.
func version(n int64, members ...string) format.TopologyRecord {
	state := format.Resharding{Version: n, LayoutFormat: format.TopologyFormat, LastNumber: 26, Endpoints: map[string][]string{}}
	t := format.TopologyRecord{Format: format.TopologyFormatResharded, ClusterID: 7, Slots: 8, Resharding: &state}
	for _, m := range members {
		name, host, _ := strings.Cut(m, "=")
		t.Members = append(t.Members, format.TopologyMember{Number: int(name[0]-'a') + 1, Name: name})
		state.Endpoints[name] = url(host)
	}
	t.Compacted = t.Members[0].Number
	return t
}

func TestNewestFollowsMembersThatAreNotConfigured(t *testing.T) {
	onSite(t, []string{"a=off", "b=b"}, func(s *site) {
		s.start("b", "b", version(2, "b=b", "c=c"))
		s.start("c", "c", version(5, "c=c", "d=d", "e=stranger"))
		s.start("d", "d", version(8, "d=d"))
		stranger := version(99, "e=stranger")
		stranger.ClusterID++
		s.start("stranger", "e", stranger)
		newest, err := s.Newest(s.t.Context(), directory.Search{})
		require.NoError(s.t, err)
		require.EqualValues(s.t, 8, newest.Version())
		require.NoError(s.t, s.Later(s.t.Context(), newest))
		require.ErrorAs(s.t, s.Later(s.t.Context(), version(5, "d=d")), new(*topology.LaterVersionError))
	})
}

func TestConnectionsReachOnlyTheirCluster(t *testing.T) {
	onSite(t, []string{"a=b"}, func(s *site) {
		v := version(2, "a=a", "b=b")
		s.start("a", "a", v)
		s.start("b", "b", v)
		assumed, err := s.Assume(s.t.Context(), v, "a")
		require.NoError(s.t, err)
		_, err = assumed.Probe(s.t.Context())
		require.ErrorIs(s.t, err, topology.ErrSwappedMember)
		found, err := s.Find(s.t.Context(), v, "a", time.Minute)
		require.NoError(s.t, err)
		require.Equal(s.t, url("a"), found.Endpoints())
	})
}

// The configured address of a replaced member may lead to its predecessor, or through
// a proxy to the new etcd.
func TestAReplacedMemberIsFoundAtEitherAddress(t *testing.T) {
	for configured, want := range map[string]string{"old": "new", "proxy": "proxy"} {
		onSite(t, []string{"a=a", "b=" + configured}, func(s *site) {
			replaced := version(3, "a=a", "b=new")
			replaced.Resharding.Cuts = map[string]format.Cut{"b": {Run: "run"}}
			s.start("old", "b", version(2, "a=a", "b=old"))
			etcd := etcdfake.New(2)
			etcdfake.Seed(s.t, etcd, format.KeyImport, []byte(`{"run":"run"}`))
			s.Point("new:2379", etcd)
			s.Point("proxy:2379", etcd)

			conn, err := s.Member(s.t.Context(), replaced, "b")
			require.NoError(s.t, err)
			require.Equal(s.t, url(want), conn.Endpoints())
		})
	}
}

func TestClientsAreDialedOnceAndClosedWhenUnused(t *testing.T) {
	onSite(t, []string{"a=a"}, func(s *site) {
		before, moved, left := version(2, "a=a", "b=old"), version(3, "a=a", "b=new"), version(4, "a=a")
		of := func(v format.TopologyRecord, name string) *directory.Conn {
			conn, err := s.Member(s.t.Context(), v, name)
			require.NoError(s.t, err)
			return conn
		}
		isOpen := func(cli *clientv3.Client) bool { return cli.Ctx().Err() == nil }
		configured, old := of(before, "a"), of(before, "b")
		require.Same(s.t, old.Client, of(before, "b").Client)
		current := of(moved, "b")
		require.Same(s.t, current.Client, of(before, "b").Client, "an earlier version changes nothing")
		require.Len(s.t, s.dialed, 2)

		s.Prune(moved, 0, []*directory.Conn{old})
		require.True(s.t, isOpen(old.Client), "it is in use")
		s.Prune(moved, 0, nil)
		require.False(s.t, isOpen(old.Client))
		require.True(s.t, isOpen(current.Client))
		s.Prune(left, 0, nil)
		require.False(s.t, isOpen(current.Client))

		of(version(5, "a=a", "c=c"), "c")
		s.Directory.Close()
		require.False(s.t, slices.ContainsFunc(s.dialed, isOpen))
		require.True(s.t, isOpen(configured.Client))
	})
}

func TestAddressReplacesOnlyADeadOne(t *testing.T) {
	for _, c := range []struct{ name, configured, recorded, want string }{
		{"the member has moved", "a", "off", "a"},
		{"another etcd has its old address", "a", "b", "a"},
		{"the configuration has a proxy", "proxy", "a", "a"},
		{"the configuration has a tunnel", "localhost", "off", "off"},
		{"all run on one host", "localhost", "127.0.0.1", "localhost"},
	} {
		t.Run(c.name, func(t *testing.T) {
			onSite(t, []string{"a=" + c.configured}, func(s *site) {
				v := version(2, "a="+c.recorded, "b=b")
				for _, host := range []string{"a", "proxy", "localhost"} {
					s.start(host, "a", v)
				}
				s.start("b", "b", v)
				require.Equal(s.t, url(c.want), s.Address(s.t.Context(), v, "a"))
			})
		})
	}
}
