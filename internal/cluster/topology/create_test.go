package topology_test

import (
	"context"
	"fmt"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
	"google.golang.org/protobuf/proto"

	"github.com/metaetcd/metaetcd/internal/cluster/topology"
)

func TestCreationTakesNoLongerWithMoreMembers(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		slow := func(_ context.Context, _ proto.Message, do func() (proto.Message, error)) (proto.Message, error) {
			time.Sleep(100 * time.Millisecond)
			return do()
		}
		create := func(members int) time.Duration {
			var names []string
			for i := range members {
				names = append(names, fmt.Sprintf("%c", 'a'+i))
			}
			w := newEtcdSet(names...)
			began := time.Now()
			// With so few slots, one transaction creates all those of a member.
			info, err := w.open(t.Context(), w.members(slow, names...), topology.Spec{Slots: 40})
			require.NoError(t, err)
			w.checkRecords(t, info)
			return time.Since(began)
		}
		require.Equal(t, create(2), create(16))
	})
}
