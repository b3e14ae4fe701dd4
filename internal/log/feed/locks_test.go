package feed

import (
	"context"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
	"go.etcd.io/etcd/api/v3/mvccpb"

	"github.com/metaetcd/metaetcd/internal/format"
	"github.com/metaetcd/metaetcd/internal/keyspace"
	"github.com/metaetcd/metaetcd/internal/log/mergedlog"
	"github.com/metaetcd/metaetcd/internal/syncutil"
)

// An operation waits, for a limited time, for locks on its keys' slots, or on
// any slot if it needs the whole member. It ignores other locks.
func TestAwaitUnlocked(t *testing.T) {
	r, err := keyspace.NewRing([]string{"a"}, 16, keyspace.Policy{})
	require.NoError(t, err)
	key, other := []byte("k"), []byte("l")
	require.NotEqual(t, r.Slot(key), r.Slot(other))
	for name, tt := range map[string]struct {
		lock  []int // locked slots, or mergedlog.WholeMember
		whole bool
		frees time.Duration // when to unlock; 0 for never
		free  bool
		after time.Duration
	}{
		"nothing is locked": {free: true},
		"another slot is":   {lock: []int{r.Slot(other)}, free: true},
		"the key's slot is": {lock: []int{r.Slot(key)}, frees: time.Second, free: true, after: time.Second},
		"the member is":     {lock: []int{mergedlog.WholeMember}, frees: time.Second, free: true, after: time.Second},
		"for too long":      {lock: []int{r.Slot(key)}, after: MaxLockTTL},
		"the whole member is needed, and a slot is locked": {lock: []int{r.Slot(other)}, whole: true, frees: MinLockTTL / 2, free: true, after: MinLockTTL / 2},
		"the whole member is needed, for too long":         {lock: []int{r.Slot(other)}, whole: true, frees: time.Second, after: MinLockTTL},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				f := newIdleFeed(t)
				f.Log = mergedlog.New(mergedlog.Config{Members: 1, SlotOf: r.Slot})
				var held []mergedlog.Lock
				for _, slot := range tt.lock {
					held = append(held, mergedlog.Lock{Slot: slot, Held: true, ID: format.TxnID{1}, Primary: 1})
				}
				f.Log.Open(0, mergedlog.MemberState{Rev: 9, Epoch: 1, Fence: 1, Clock: 1}, held...)
				require.NoError(t, f.Log.Start(1))
				c := new(Shared).NewCurrent(f.cfg.Stopper, Identity{})
				c.Set(f)
				if tt.frees > 0 {
					end := time.AfterFunc(tt.frees, func() {
						for i, slot := range tt.lock {
							lock := &mvccpb.KeyValue{Key: []byte(format.KeyLock), ModRevision: int64(10 + i)}
							if slot != mergedlog.WholeMember {
								lock.Key, lock.Value = format.SlotKey(slot), format.Number(1)
							}
							if err := f.Log.Append(0, []mergedlog.MemberRevision{{Rev: lock.ModRevision, Events: []*mvccpb.Event{{Kv: lock}}}}); err != nil {
								t.Error(err)
							}
						}
					})
					defer end.Stop()
				}
				begin := time.Now()
				free, err := c.AwaitUnlocked(t.Context(), r, 0, tt.whole, key)
				require.NoError(t, err)
				require.Equal(t, tt.free, free)
				require.Equal(t, tt.after, time.Since(begin))
				f.Close()
			})
		})
	}
}

// AwaitUnlocked returns an error if the process stops. If the context ends, it
// leaves that for the operation to detect.
func TestAwaitUnlockedEnds(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r, err := keyspace.NewRing([]string{"a"}, 16, keyspace.Policy{})
		require.NoError(t, err)
		f := newIdleFeed(t)
		f.Log.Open(0, mergedlog.MemberState{Rev: 9, Epoch: 1}, mergedlog.Lock{Slot: mergedlog.WholeMember, Held: true, Primary: 1})
		c := new(Shared).NewCurrent(f.cfg.Stopper, Identity{})
		c.Set(f)
		ctx, cancel := context.WithTimeout(t.Context(), time.Second)
		defer cancel()
		begin := time.Now()
		free, err := c.AwaitUnlocked(ctx, r, 0, false, []byte("k"))
		require.NoError(t, err)
		require.False(t, free)
		require.Equal(t, time.Second, time.Since(begin))
		f.cfg.Stopper.Stop(syncutil.ErrClosed)
		_, err = c.AwaitUnlocked(t.Context(), r, 0, false, []byte("k"))
		require.ErrorIs(t, err, syncutil.ErrClosed)
		f.Close()
	})
}
