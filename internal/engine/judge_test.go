package engine_test

import (
	"fmt"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/metaetcd/metaetcd/internal/cluster/damage"
	"github.com/metaetcd/metaetcd/internal/format"
	"github.com/metaetcd/metaetcd/internal/testutil/kvtest"
)

// A member sends one revision of its history every four minutes: all of them, or all but the last.
func TestJudgeWaitsAsLongAsTheHistoryArrives(t *testing.T) {
	const revisions = 3
	for _, sent := range []int64{revisions, revisions - 1} {
		onSite(t, func(t *testing.T, s *site) {
			p := s.newPair("ours", 1)
			require.NoError(t, p.open().Close())
			topology, err := format.ParseTopology(p.b.Get(format.KeyTopology))
			require.NoError(t, err)
			seen, err := damage.Gather(s.within(time.Minute), topology, p.coordinator.Client(nil), nil)
			require.NoError(t, err)

			before := p.a.Revision()
			p.a.ShowUntil(before)
			for i := range revisions {
				s.direct(p.a, kvtest.Put(fmt.Sprint("a/junk", i), "v"))
			}
			for i := int64(1); i <= sent; i++ {
				time.AfterFunc(time.Duration(i)*4*time.Minute, func() { p.a.ShowUntil(before + i) })
			}
			d, err := seen.Judge(t.Context(), p.client(p.hosts("a")...), topology, "a")
			if sent < revisions {
				require.ErrorContains(t, err, "member a: it has sent none of its history for 5m")
				return
			}
			require.NoError(t, err)
			require.Len(t, d.Keys, revisions)
		})
	}
}
