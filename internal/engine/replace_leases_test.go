package engine_test

import (
	"fmt"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/metaetcd/metaetcd/internal/format"
)

// No member survives, so only the member that keeps its data knows of the lease. If the
// coordinator knows that the lease has ended, its keys must go all the same.
func TestReplaceKeepsTheLeasesOfAKeptMember(t *testing.T) {
	for _, ended := range []bool{false, true} {
		t.Run(fmt.Sprint("ended ", ended), func(t *testing.T) {
			onSite(t, func(t *testing.T, s *site) {
				p := s.newPair("ours", 1)
				c := p.open()
				lease := s.leasedKey(c)
				saved := p.b.Save()
				if ended {
					_, err := c.Revoke(s.within(time.Minute), lease)
					require.NoError(t, err)
				}
				require.NoError(t, c.Close())
				p.lose("a")
				p.restart("b", p.b, saved)
				if !ended {
					p.wipeCoordinator()
				}
				s.start(7, "new")
				report := p.replace(replacing{
					targets:  map[string]string{"a": "new", "b": p.host("b")},
					keep:     []string{"b"},
					backup:   map[string]format.Header{"a/leased": {Stamp: 3, Create: 3, Lease: int64(lease)}},
					revision: 3,
				})
				c = p.open()
				time.Sleep(10 * time.Second)
				if !ended {
					require.Zero(t, report.EndedLeases)
					s.requireAlive(c, lease)
					s.requireValue(c, "a/leased", "restored")
					_, err := c.Revoke(s.within(time.Minute), lease)
					require.NoError(t, err)
				}
				s.requireAbsent(c, "a/leased")
				s.requireAbsent(c, "b/leased")
			})
		})
	}
}
