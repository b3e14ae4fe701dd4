package mergedlog

import (
	"testing"
	"testing/synctest"

	"github.com/stretchr/testify/require"

	"github.com/metaetcd/metaetcd/internal/format"
)

// A member lock without a primary belongs to no transaction, so writers do not
// wait for it. A slot that is still locked when it is released may have been
// decided at any time since the member lock was taken.
func TestMemberLockWithoutPrimary(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		l := New(Config{Members: 2, SlotOf: func(key []byte) int { return int(key[0] - 'a') }})
		l.Open(0, begin)
		l.Open(1, begin)
		require.NoError(t, l.Start(5))
		all, doubt := format.Holder{ID: format.NewTxnID()}, format.Holder{ID: format.NewTxnID(), Primary: 2}
		require.NoError(t, l.Append(0, at(11, lockRec(WholeMember, all))))
		require.Equal(t, []int{0, 1}, []int{l.Locked(), l.Occupied()})
		require.NoError(t, l.WaitUnlocked(t.Context(), 0, 0, 0))
		require.NoError(t, l.WaitAllUnlocked(t.Context(), 0, 0))
		left := wait(func() error { return l.WaitUnoccupied(t.Context(), 0, 0) })
		over, _ := left.returned()
		require.False(t, over)

		require.NoError(t, l.Append(0, at(12, put("b", 12, 12, 7))))
		require.NoError(t, l.Append(0, at(13, fenceRec(1, 9))))
		require.Equal(t, int64(5), l.ClosedFor([]int{0}, []byte("a"), nil), "no fence stops a part")
		require.NoError(t, l.Append(0, at(14, lockRec(0, doubt))))
		require.NoError(t, l.Append(0, at(15, rec([]byte(format.KeyLock), nil))))
		require.Equal(t, []int{1, 0}, []int{l.Locked(), l.Occupied()})
		over, err := left.returned()
		require.True(t, over)
		require.NoError(t, err)
		require.Equal(t, int64(5), l.ClosedFor([]int{0}, []byte("a"), nil), "it may have been decided at 6")
		require.Equal(t, int64(9), l.ClosedFor([]int{0}, []byte("b"), nil))
		require.NoError(t, l.Append(0, at(16, rec(format.SlotKey(0), format.Number(6)))))
		require.Equal(t, int64(9), l.ClosedFor([]int{0}, []byte("a"), nil))
	})
}
