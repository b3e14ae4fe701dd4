package engine_test

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/metaetcd/metaetcd"
	"github.com/metaetcd/metaetcd/internal/testutil/etcdfake"
)

// A process is cut off while the coordinator and all members are replaced. None of
// them has the identity that it knows, so none tells it of the new version.
func TestProcessFollowsWhenAllClustersAreReplaced(t *testing.T) {
	onSite(t, func(t *testing.T, s *site) {
		p := s.newPair("ours", 1)
		route := func(coordinator, a, b *etcdfake.Server) {
			s.Replace("own-c:2379", coordinator)
			s.Replace("own-a:2379", a)
			s.Replace("own-b:2379", b)
		}
		route(p.coordinator, p.a, p.b)
		cfg := p.config()
		cfg.Coordinator, cfg.Members[0].Client, cfg.Members[1].Client = s.client("own-c"), s.client("own-a"), s.client("own-b")
		running := s.openWith(cfg)
		s.put(running, "a/k", "before")

		route(nil, nil, nil)
		next := s.start(101)
		s.Replace(p.host("c")+":2379", next)
		_, err := metaetcd.ReplaceCoordinator(s.within(time.Minute), p.config(), s.client(p.host("c")))
		require.NoError(t, err)
		p.replace(replacing{targets: map[string]string{"a": p.host("a"), "b": p.host("b")}, asIs: true})
		route(next, p.a, p.b)

		s.awaitHealthy(running)
		s.requireValue(running, "a/k", "before")
		s.put(running, "b/k", "after")
	})
}
