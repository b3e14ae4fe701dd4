package lease

import (
	"context"
	"fmt"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
	"google.golang.org/protobuf/proto"

	"github.com/metaetcd/metaetcd/internal/format"
)

// Concurrent revocations share their requests to the members, and remove
// exactly their own leases.
func TestRevocationsShareRequests(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const leases, members, kept = 100, 3, 1000
		w := newLeaseHarness(t, members)
		var requests atomic.Int64
		l := w.open(func(_ context.Context, _ proto.Message, do func() (proto.Message, error)) (proto.Message, error) {
			requests.Add(1)
			time.Sleep(time.Millisecond)
			return do()
		})
		grant := func(id int64) {
			_, _, err := l.Grant(t.Context(), id, 60)
			require.NoError(t, err)
			w.attach(int(id%members), fmt.Sprint("key", id), id)
		}
		grant(kept)
		for id := range int64(leases) {
			grant(1 + id)
		}

		requests.Store(0)
		var revocations sync.WaitGroup
		for id := range int64(leases) {
			revocations.Go(func() {
				_, err := l.Revoke(t.Context(), 1+id)
				require.NoError(t, err)
			})
		}
		revocations.Wait()
		// Alone, a revocation sends two requests to each member and reads its key.
		require.Less(t, requests.Load(), int64(3*leases))
		require.Equal(t, 1, l.Cache().Count())
		for i, m := range w.members {
			want := []string{format.KeyFence, string(format.LeaseKey(kept))}
			if i == kept%members {
				want = append(want, "key1000", string(format.AttachedKey(kept, []byte("key1000"))))
			}
			require.ElementsMatch(t, want, m.Keys())
		}
	})
}
