package reshard_test

import (
	"context"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/metaetcd/metaetcd"
	"github.com/metaetcd/metaetcd/internal/testutil/tier"
)

// Keys move from b to c, and one member stays down while the others are compacted. The
// move then continues, and the compacted revision stays readable in its layout.
func TestCompactionDuringAnOutageInAMove(t *testing.T) {
	tier.Set(t, tier.Long)
	const keys = 100
	on := func(member string) metaetcd.Layout {
		l := byPrefix("a", "b", "c", "d")
		l.Placement = append(l.Placement, metaetcd.Rule{Prefix: "/keys/", Members: []string{member}})
		return l
	}
	for _, phase := range []metaetcd.Phase{metaetcd.PhaseCopying, metaetcd.PhasePurging} {
		for _, down := range []string{"a", "b", "c"} {
			t.Run(string(phase)+"/"+down, func(t *testing.T) {
				synctest.Test(t, func(t *testing.T) {
					f := newFleet(t, on("b"))
					n := f.open()
					n.fill(keys)
					n.leaveIn(phase, on("c"))
					n.putKey(down + "/1")
					before := f.etcd(down).Revision()
					n.putKey(down + "/1")

					f.etcd(down).SetDown(true)
					inDoubt, cancel := context.WithTimeout(t.Context(), time.Second)
					defer cancel()
					_, err := n.Put(inDoubt, down+"/2", "")
					require.Error(t, err)
					n.putKey("d/1")
					healthy := f.etcd("d").Revision()
					rev := n.putKey("d/1")
					_, err = n.Compact(f.bounded(), rev)
					require.NoError(t, err)
					require.GreaterOrEqual(t, f.etcd("d").Compacted(), healthy)

					f.etcd(down).SetDown(false)
					require.NoError(t, n.reshard(on("c")))
					time.Sleep(time.Minute)
					require.GreaterOrEqual(t, f.etcd(down).Compacted(), before)
					for _, n := range []*node{n, f.open()} {
						n.requireKeysAt("/keys/", rev, keys)
						n.requireKeysAt("/keys/", 0, keys)
					}
					n.requireNoStrays()
				})
			})
		}
	}
}
