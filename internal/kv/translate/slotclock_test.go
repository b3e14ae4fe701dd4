package translate_test

import (
	"fmt"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/metaetcd/metaetcd/internal/format"
	"github.com/metaetcd/metaetcd/internal/kv/translate"
	"github.com/metaetcd/metaetcd/internal/testutil/kvtest"
)

// This tests SharedClocks with a batch that deletes three keys of one slot at
// stamps 20, 22 and 21.
func TestDeletesShareSlotClock(t *testing.T) {
	slotKey := string(format.SlotKey(0))
	for name, tt := range map[string]struct {
		flat      bool
		before    []byte // the slot's clock
		changed   bool   // another writer has changed the key with the highest stamp
		committed []bool
		after     []byte
	}{
		"all or none":                 {flat: true, before: format.Number(0), committed: []bool{true, true, true}, after: format.Number(22)},
		"all or none, rejected":       {flat: true, before: format.Number(20), committed: []bool{false, false, false}, after: format.Number(20)},
		"independent":                 {before: format.Number(0), committed: []bool{true, true, true}, after: format.Number(22)},
		"highest stamp is rejected":   {before: format.Number(0), changed: true, committed: []bool{true, false, true}, after: format.Number(22)},
		"each delete keeps its guard": {before: format.Number(20), committed: []bool{false, true, true}, after: format.Number(22)},
		"clock does not go back":      {before: format.Number(30), committed: []bool{false, false, false}, after: format.Number(30)},
		"lock is not overwritten":     {before: infinity, committed: []bool{false, false, false}, after: infinity},
	} {
		t.Run(name, func(t *testing.T) {
			m := newMember(t)
			var keys []string
			for i := 0; len(keys) < 3; i++ {
				if key := fmt.Sprint("key-", i); m.ring.Slot([]byte(key)) == 0 {
					require.True(t, m.commit(kvtest.PutTxn(key, ""), &view{}, int64(10+len(keys))).Committed)
					keys = append(keys, key)
				}
			}
			b := translate.Batch{Epoch: 1, Flat: tt.flat}
			v := &view{states: map[string]translate.State{}}
			for i, stamp := range []int64{20, 22, 21} {
				v.states[keys[i]] = m.state(keys[i])
				plan := translate.NewPlan(remove(keys[i], ""), m.ring)
				run, err := v.evaluate(plan)
				require.NoError(t, err)
				g, err := plan.Guard(run, v.state, stamp, i, m.ring.Slot)
				require.NoError(t, err)
				b.Ops = append(b.Ops, g)
			}
			if tt.changed {
				require.True(t, m.commit(kvtest.PutTxn(keys[1], "changed"), v, 15).Committed)
			}
			m.put(slotKey, tt.before)

			outs, _, err := b.Decode(m.send(b.Request()))
			require.NoError(t, err)
			for i, key := range keys {
				require.Equal(t, tt.committed[i], outs[i].Committed, key)
				require.Equal(t, tt.committed[i], m.state(key).KV == nil, key)
				if tt.committed[i] {
					require.Equal(t, key, string(outs[i].Results[0].Prev[0].Key))
				}
			}
			require.Equal(t, tt.after, m.get(slotKey, "").Kvs[0].Value)
		})
	}
}
