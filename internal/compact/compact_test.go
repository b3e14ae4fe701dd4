package compact_test

import (
	"context"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"google.golang.org/protobuf/proto"

	"github.com/metaetcd/metaetcd/internal/syncutil"
	"github.com/metaetcd/metaetcd/internal/testutil/fakemeta"
)

// A process that has started after the revision must search for it in each member's history.
func TestCompactTakesNoLongerWithMoreMembers(t *testing.T) {
	distant := func(ctx context.Context, _ proto.Message, do func() (proto.Message, error)) (proto.Message, error) {
		if err := syncutil.Pause(ctx, 100*time.Millisecond); err != nil {
			return nil, err
		}
		return do()
	}
	compact := func(members int) (took time.Duration) {
		fakemeta.Run(t, members, func(t *testing.T, w fakemeta.World) {
			rev := overwriteOnEachMember(w)
			overwriteOnEachMember(w)
			late := w.Open()
			for _, gate := range w.Gates {
				gate.Set(distant)
			}
			began := time.Now()
			require.NoError(t, compactWithinAMinute(t, late, rev))
			took = time.Since(began)
		})
		return took
	}
	require.Less(t, compact(16), 2*compact(2))
}
