package mergedlog

import (
	"context"
	"errors"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/metaetcd/metaetcd/internal/format"
)

// Marks and a member's own fence close that member, regardless of the other
// members. Keys locked by a transaction with another primary do not advance.
func TestClosedFor(t *testing.T) {
	ctx, cancel := testContext()
	defer cancel()
	l := testLog(t, 2)
	everything := func() ([]byte, []byte) { return []byte{0}, []byte{0} }
	closed := func(member int) int64 {
		key, end := everything()
		return l.ClosedFor([]int{member}, key, end)
	}
	await := func(member int, r int64) <-chan error {
		done := make(chan error, 1)
		key, end := everything()
		go func() { done <- l.WaitClosedFor(ctx, []int{member}, key, end, r) }()
		return done
	}
	require.NoError(t, <-await(0, 5), "it is closed")
	early, other := await(0, 7), await(1, 8)
	require.NoError(t, l.Append(0, at(11, fenceRec(1, 7))))
	require.NoError(t, <-early)
	require.EqualValues(t, 5, l.Closed())
	require.EqualValues(t, 7, closed(0))
	require.EqualValues(t, 5, closed(1))
	require.EqualValues(t, 5, l.ClosedFor([]int{0, 1}, []byte{0}, []byte{0}))
	for r, want := range map[int64]error{8: ErrNotClosed, 7: nil, 4: ErrEvicted} {
		_, err := l.Snapshot(r, []int{0}, []byte{0}, []byte{0})
		require.ErrorIs(t, err, want, "%d", r)
	}
	_, err := l.Snapshot(7, []int{0, 1}, []byte{0}, []byte{0})
	require.ErrorIs(t, err, ErrNotClosed)

	// Marks on another member also close stamps for this one.
	require.NoError(t, l.Append(1, at(11, markRec(0, 8, format.MarkCommitted))))
	require.EqualValues(t, 8, closed(0))
	require.EqualValues(t, 5, closed(1))

	// The transaction that holds the lock may have any stamp above 8. The
	// holder of a later lock has a stamp above 10.
	holder := func(n byte, primary int) []byte { return format.Holder{ID: format.TxnID{n}, Primary: primary}.Value() }
	require.NoError(t, l.Append(0, at(12, rec(format.SlotKey(0), holder(1, 2)), rec(format.SlotKey(1), holder(2, 1)))))
	require.NoError(t, l.Append(0, at(13, fenceRec(1, 10))))
	require.EqualValues(t, 8, closed(0))
	locked := await(0, 10)
	require.NoError(t, l.Append(0, at(14, slotRec(9), rec(format.SlotKey(2), holder(3, 2)))))
	require.NoError(t, <-locked)
	require.EqualValues(t, 10, closed(0))

	// Locking the whole member while a slot is locked does not lower the closed
	// revision of other slots.
	require.NoError(t, l.Append(1, at(12, markRec(0, 11, format.MarkCommitted))))
	require.EqualValues(t, 11, l.ClosedFor([]int{0}, []byte("k"), nil))
	require.NoError(t, l.Append(0, at(15, rec([]byte(format.KeyLock), holder(4, 2)))))
	require.EqualValues(t, 11, l.ClosedFor([]int{0}, []byte("k"), nil))
	require.NoError(t, l.Append(0, at(16, rec([]byte(format.KeyLock), nil))))

	require.NoError(t, l.Append(1, at(13, fenceRec(1, 8))))
	require.NoError(t, <-other)
	gone, leave := context.WithCancel(ctx)
	leave()
	require.ErrorIs(t, l.WaitClosedFor(gone, []int{0}, []byte{0}, []byte{0}, 11), context.Canceled)
	last := await(0, 11)
	end := errors.New("over")
	l.Fail(end)
	require.ErrorIs(t, <-last, end)
}

// A member's part of a transaction may precede its stream, if the stamp is at or
// below the revision at which the member began. The member does not wait for it.
func TestAPartBeforeTheStreamHoldsNothingUp(t *testing.T) {
	l := New(Config{Members: 2, SlotOf: func([]byte) int { return 0 }})
	l.Open(0, MemberState{Rev: 10, Epoch: 1, Fence: 8, Clock: 5})
	l.Open(1, begin)
	require.NoError(t, l.Append(1, raw(11, partRec(6, 2, 1))))
	require.NoError(t, l.Append(1, raw(12, partRec(10, 2, 1))))
	require.NoError(t, l.Begin(0, 8))
	require.NoError(t, l.Append(0, at(11, fenceRec(1, 12))))
	require.EqualValues(t, 9, l.ClosedFor([]int{0}, []byte{0}, []byte{0}), "only the part of stamp 10 is awaited")
}
