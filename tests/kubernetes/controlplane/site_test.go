package controlplane_test

import (
	"context"
	"fmt"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
	"go.etcd.io/etcd/server/v3/embed"

	"github.com/metaetcd/metaetcd"
	"github.com/metaetcd/metaetcd/internal/cluster/configfile"
	"github.com/metaetcd/metaetcd/metaetcdtest"
	"github.com/metaetcd/metaetcd/tests/kubernetes/controlplane"
)

const configFile = "/etc/metaetcd/metaetcd.yaml"

// site stands in for the machines of docs/kubernetes/README.md. It runs the page's
// commands with a temporary directory as /etc, and with local servers for URLs.
type site struct {
	root, logs string
	page       map[string]string
	etcds      map[string]*metaetcdtest.Node // by name in the configuration file
	placement  []metaetcd.Rule
}

// newSite follows the page's preparation, with the shipped file for a number of
// members, and starts the etcd clusters that the file names.
func newSite(t *testing.T, apiserver string, members int) *site {
	t.Helper()
	s := &site{root: t.TempDir(), logs: t.ArtifactDir(), page: page(t), etcds: map[string]*metaetcdtest.Node{}}
	require.NoError(t, os.Mkdir(s.path("/bin"), 0o700))
	require.NoError(t, os.Symlink(binaries.Metaetcd, s.path("/bin/metaetcd")))
	require.NoError(t, os.Symlink(apiserver, s.path("/bin/kube-apiserver")))
	s.run(t, "prepare", strings.ReplaceAll(s.page["prepare"], "3-members", fmt.Sprintf("%d-members", members)))
	shipped, err := os.ReadFile(s.path(configFile))
	require.NoError(t, err)
	require.NoError(t, os.WriteFile(s.path(configFile), []byte(s.relocate(string(shipped))), 0o600))
	s.run(t, "certificates", s.page["certificates"])
	s.startEtcds(t)
	return s
}

func (s *site) path(absolute string) string { return filepath.Join(s.root, absolute) }

func (s *site) relocate(text string) string { return strings.ReplaceAll(text, "/etc/", s.root+"/etc/") }

// endpointList matches the endpoints of a cluster, whose hosts are named like
// ash-0.
var endpointList = regexp.MustCompile(`\[https://([a-z]+)-0:2379[^\]]*\]`)

// startEtcds starts each cluster of the configuration file, and writes its
// endpoints there. To save processor time, a member has only one server.
func (s *site) startEtcds(t *testing.T) {
	t.Helper()
	shipped, err := os.ReadFile(s.path(configFile))
	require.NoError(t, err)
	require.Empty(t, anyURL.FindAllString(endpointList.ReplaceAllString(string(shipped), ""), -1), "URLs without a local server")
	text := endpointList.ReplaceAllStringFunc(string(shipped), func(list string) string {
		name, servers := endpointList.FindStringSubmatch(list)[1], 1
		if name == "coordinator" {
			servers = len(anyURL.FindAllString(list, -1))
		}
		return "[" + s.startEtcd(t, name, servers) + "]"
	})
	require.NoError(t, os.WriteFile(s.path(configFile), []byte(text), 0o600))
	cfg, err := metaetcd.ReadConfig(s.path(configFile))
	require.NoError(t, err)
	s.placement = cfg.Placement
}

// startEtcd starts an etcd cluster that requires client certificates, and
// returns its URLs, separated by commas.
func (s *site) startEtcd(t *testing.T, name string, servers int) string {
	t.Helper()
	pki := s.path("/etc/metaetcd/pki/metaetcd/clusters") // it is valid for loopback
	s.etcds[name] = metaetcdtest.Plain(t, metaetcdtest.WithServers(servers), metaetcdtest.WithUnsafeNoFsync(), metaetcdtest.WithEtcdConfig(func(c *embed.Config) {
		c.ListenClientUrls[0].Scheme, c.AdvertiseClientUrls[0].Scheme = "https", "https"
		c.ClientTLSInfo.CertFile, c.ClientTLSInfo.KeyFile = filepath.Join(pki, "tls.crt"), filepath.Join(pki, "tls.key")
		c.ClientTLSInfo.TrustedCAFile, c.ClientTLSInfo.ClientCertAuth = filepath.Join(pki, "ca.crt"), true
	}))
	return "https://" + strings.Join(s.etcds[name].Endpoints(), ",https://")
}

func (s *site) file(t *testing.T) *configfile.File {
	t.Helper()
	f, err := configfile.Read(s.path(configFile))
	require.NoError(t, err)
	return f
}

// memberOf returns the last member of the rule for a prefix.
func (s *site) memberOf(t *testing.T, prefix string) *metaetcdtest.Node {
	t.Helper()
	i := slices.IndexFunc(s.placement, func(r metaetcd.Rule) bool { return r.Prefix == prefix })
	require.NotEqual(t, -1, i, "no rule for %s", prefix)
	members := s.placement[i].Members
	return s.etcds[members[len(members)-1]]
}

// withStore opens the meta cluster for a moment. A lasting client would rebuild
// the clock and reap leases, and so hide servers that fail to.
func (s *site) withStore(t *testing.T, use func(*metaetcd.Client)) {
	t.Helper()
	ctx, cancel := context.WithTimeout(t.Context(), hangTimeout)
	defer cancel()
	store, err := metaetcd.Connect(ctx, s.path(configFile))
	require.NoError(t, err)
	defer store.Close()
	use(store)
}

// shell returns the arguments that run a script in the repository's root.
func (s *site) shell(t *testing.T, script string, urls map[string]string) []string {
	t.Helper()
	script, err := localize(s.relocate(script), urls)
	require.NoError(t, err)
	return []string{"bash", "-ec", `cd "$1"; PATH="$2:$PATH"; shift 2` + "\n" + script, "bash", top, s.path("/bin")}
}

// command returns the arguments that run a single command. The caller may add
// flags to them.
func (s *site) command(t *testing.T, command string, urls map[string]string) []string {
	t.Helper()
	return s.shell(t, "exec "+command+` "$@"`, urls)
}

// start starts a process that is killed when the test ends.
func (s *site) start(t *testing.T, name string, argv []string) *controlplane.Process {
	t.Helper()
	p, err := controlplane.StartProcess(filepath.Join(s.logs, name+".log"), argv)
	require.NoError(t, err)
	t.Cleanup(p.Kill)
	return p
}

// run runs a script to its successful end, and returns its output.
func (s *site) run(t *testing.T, name, script string) string {
	t.Helper()
	ctx, cancel := context.WithTimeout(t.Context(), hangTimeout)
	defer cancel()
	p := s.start(t, name, s.shell(t, script, nil))
	require.NoError(t, p.Wait(ctx))
	return p.Output()
}

// awaitOutput waits until a process has printed a text.
func awaitOutput(t *testing.T, p *controlplane.Process, text string) {
	t.Helper()
	require.NoError(t, p.Await(t.Context(), func(context.Context) error {
		if !strings.Contains(p.Output(), text) {
			return fmt.Errorf("has not printed %q", text)
		}
		return nil
	}))
}
