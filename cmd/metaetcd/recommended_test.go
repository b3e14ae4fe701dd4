package main

import (
	"fmt"
	"os"
	"path/filepath"
	"regexp"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/metaetcd/metaetcd/cmd/metaetcd/internal/connect"
	"github.com/metaetcd/metaetcd/internal/cluster/configfile"
	"github.com/metaetcd/metaetcd/internal/cluster/topology"
	"github.com/metaetcd/metaetcd/internal/keyspace"
)

// ringOf returns the placement that a configuration file describes.
func ringOf(t *testing.T, path string) *keyspace.Ring {
	t.Helper()
	file, err := configfile.Read(path)
	require.NoError(t, err)
	cfg, err := connect.ConfigOf(file)
	require.NoError(t, err)
	var rules []keyspace.Rule
	for _, r := range cfg.Placement {
		rules = append(rules, keyspace.Rule(r))
	}
	ring, err := keyspace.NewRing(file.Names(), topology.DefaultSlots, keyspace.Policy{Segments: cfg.Sharding.Segments})
	require.NoError(t, err)
	ring, err = ring.WithRules(rules, cfg.Sharding.Separator)
	require.NoError(t, err)
	return ring
}

// The keys are those that kube-apiserver 1.37 writes with its default prefix.
func TestRecommendedPlacement(t *testing.T) {
	for _, c := range []struct {
		file                         string
		members                      int
		rest, leases, events, custom string
		pods                         []string
	}{
		{"3-members.yaml", 3, "ash", "ash", "birch", "cedar", []string{"cedar"}},
		{"5-members.yaml", 5, "ash", "birch", "cedar", "elm", []string{"ash", "dogwood"}},
	} {
		t.Run(c.file, func(t *testing.T) {
			ring := ringOf(t, "../../deploy/kubernetes/"+c.file)
			require.Len(t, ring.Names(), c.members)
			for key, want := range map[string]string{
				"compact_rev_key":                                                              c.rest,
				"/registry/health":                                                             c.rest,
				"/registry/masterleases/10.0.0.1":                                              c.rest,
				"/registry/peerserverleases/apiserver-a":                                       c.rest,
				"/registry/ranges/servicenodeports":                                            c.rest,
				"/registry/minions/node-1":                                                     c.rest,
				"/registry/services/specs/default/kubernetes":                                  c.rest,
				"/registry/podtemplates/default/web":                                           c.rest,
				"/registry/leasecandidates/kube-system/scheduler":                              c.rest,
				"/registry/example.com/gadgets/default/a":                                      c.rest,
				"/registry/apiextensions.k8s.io/customresourcedefinitions/widgets.example.com": c.rest,

				"/registry/leases":                                     c.leases,
				"/registry/leases/kube-node-lease/node-1":              c.leases,
				"/registry/leases/kube-system/kube-controller-manager": c.leases,
				// events.k8s.io has no prefix of its own: it shares that of core
				"/registry/events/default/web-0.17f0a1b2c3d4e5f6": c.events,
				"/registry/example.com/widgets/default/a":         c.custom,
			} {
				assert.Equal(t, want, ring.Names()[ring.MemberOf([]byte(key))], key)
				assert.NotEqual(t, keyspace.NoRule, ring.RuleOf([]byte(key)), key)
			}

			listed := func(prefix string) (names []string) {
				for _, m := range ring.MembersOf([]byte(prefix), keyspace.PrefixEnd([]byte(prefix))) {
					names = append(names, ring.Names()[m])
				}
				return names
			}
			require.Equal(t, []string{c.rest}, listed("/registry/minions/"))
			require.Equal(t, []string{c.leases}, listed("/registry/leases/"))
			require.Equal(t, c.pods, listed("/registry/pods/"))
			require.NotContains(t, c.pods, c.events, "an API server cannot become ready without the pods")
			const namespaces = 200
			held := map[string]int{}
			for i := range namespaces {
				on := listed(fmt.Sprintf("/registry/pods/team-%d/", i))
				require.Len(t, on, 1, "a list of one namespace reads one member")
				held[on[0]]++
			}
			for _, member := range c.pods {
				require.InEpsilon(t, namespaces/len(c.pods), held[member], 0.25, member)
			}
		})
	}
}

func TestPlacementInTheManual(t *testing.T) {
	page, err := os.ReadFile("../../docs/operations/placement.md")
	require.NoError(t, err)
	example := regexp.MustCompile("(?s)```yaml\n(.*?)```").FindSubmatch(page)
	require.NotNil(t, example)
	path := filepath.Join(t.TempDir(), "metaetcd.yaml")
	const members = "members: [{name: ash, endpoints: 'a:1'}, {name: birch, endpoints: 'b:1'}, {name: cedar, endpoints: 'c:1'}]\n"
	require.NoError(t, os.WriteFile(path, append([]byte(members), example[1]...), 0o600))
	const tenant = "/app/jobs/a/"
	ring := ringOf(t, path)
	require.Len(t, ring.Rules(), 3)
	require.Len(t, ring.MembersOf([]byte(tenant), keyspace.PrefixEnd([]byte(tenant))), 1)
}
