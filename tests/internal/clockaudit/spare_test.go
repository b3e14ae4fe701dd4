package clockaudit

import (
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/metaetcd/metaetcd"
	"github.com/metaetcd/metaetcd/internal/format"
	"github.com/metaetcd/metaetcd/internal/testutil/tier"
	"github.com/metaetcd/metaetcd/metaetcdtest"
)

// A move breaks no invariant of the audit, and a member that has joined is audited
// like the others.
func TestASpareIsAudited(t *testing.T) {
	tier.Set(t, tier.CI)
	var errors []string
	t.Run("audited", func(t *testing.T) {
		r := recorder{t, &errors}
		c := Follow(r, metaetcdtest.New(t, 1, metaetcdtest.WithUnsafeNoFsync(), metaetcdtest.WithSharding(metaetcd.Sharding{Slots: 16})))
		spare, cli := FollowNode(r, c.Spare()), c.Client(t)
		for _, key := range []string{"a", "b", "c", "d", "e", "f"} {
			_, err := cli.Put(t.Context(), key, "v")
			require.NoError(t, err)
		}
		require.NoError(t, cli.AddMember(t.Context(), metaetcd.Member{Name: spare.Name(), Client: spare.Client(t)}, metaetcd.Rebalance{}))
		require.NoError(t, cli.Close())
		_, err := spare.Client(t).Put(t.Context(), format.KeyManifest, string(format.EncodeManifest(format.MarksOf(format.MarkAbandoned, 1000)...)))
		require.NoError(t, err)
	})
	require.Len(t, errors, 1)
	require.Contains(t, errors[0], "member member-1: "+format.ErrClockBehind.Error())
}
