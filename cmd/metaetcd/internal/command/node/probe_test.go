package node

import (
	"fmt"
	"net/http"
	"net/http/httptest"
	"net/url"
	"testing"

	"github.com/stretchr/testify/require"
	"go.etcd.io/etcd/api/v3/version"
	"go.etcd.io/etcd/server/v3/embed"
	"go.uber.org/zap"

	"github.com/metaetcd/metaetcd/cmd/metaetcd/internal/command/node/rules"
	"github.com/metaetcd/metaetcd/internal/testutil/port"
)

// The only voter stops before it has sent the new server its log. It would not start again
// if it took that server for a voter.
func TestServerThatHasJustJoinedIsALearner(t *testing.T) {
	host, err := port.FreeAddress()
	require.NoError(t, err)
	joiner := url.URL{Scheme: "http", Host: host}
	voter := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		w.Header().Set(clusterIDHeader, "a1")
		switch r.URL.Path {
		case "/members":
			fmt.Fprintf(w, `[{"id":1,"peerURLs":["http://%s"],"clientURLs":["http://%[1]s"]},{"id":2,"peerURLs":[%q],"isLearner":true}]`,
				r.Host, joiner.String())
		case "/version":
			fmt.Fprintf(w, `{"etcdserver":%q,"etcdcluster":"%s.0"}`, version.Version, version.Cluster(version.Version))
		default:
			http.NotFound(w, r)
		}
	}))
	defer voter.Close()

	cfg := embed.NewConfig()
	cfg.Name, cfg.Dir, cfg.UnsafeNoFsync = "b", t.TempDir(), true
	cfg.ZapLoggerBuilder = embed.NewZapLoggerBuilder(zap.NewNop())
	cfg.ListenPeerUrls, cfg.AdvertisePeerUrls, cfg.ListenClientUrls = []url.URL{joiner}, []url.URL{joiner}, nil
	cfg.InitialCluster, cfg.ClusterState = "a="+voter.URL+",b="+joiner.String(), embed.ClusterStateFlagExisting
	etcd, err := embed.StartEtcd(cfg)
	require.NoError(t, err)
	defer etcd.Close()

	for _, peer := range []string{voter.URL, joiner.String()} {
		a, err := new(cluster).askPeer(t.Context(), voter.Client(), rules.Address{Peer: peer})
		require.NoError(t, err)
		require.Equal(t, []uint64{1}, a.Members.Voters().IDs())
	}
}
