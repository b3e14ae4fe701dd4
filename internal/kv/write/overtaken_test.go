package write_test

import (
	"context"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"google.golang.org/protobuf/proto"

	"github.com/metaetcd/metaetcd/internal/testutil/etcdfake"
	"github.com/metaetcd/metaetcd/internal/testutil/fakemeta"
	"github.com/metaetcd/metaetcd/internal/testutil/kvtest"
)

// overtake runs a transaction while another process deletes a different key
// of the same slot just before each of its first attempts. It reports whether
// it took locks, and how long it waited between attempts.
func (w *world) overtake(times int) (locked bool, waited time.Duration) {
	const roundTrip = time.Millisecond
	other, key, neighbour := w.Open(), w.Key(0, 0)+"mine", w.Key(0, 0)+"theirs"
	fakemeta.Do(w.t, w.Engine, kvtest.PutTxn(key, "first"))
	fakemeta.Do(w.t, other, kvtest.PutTxn(neighbour, ""))
	var rejected time.Time
	w.Gates[0].Set(func(_ context.Context, req proto.Message, do func() (proto.Message, error)) (proto.Message, error) {
		if locks(req) {
			locked = true
		} else if times > 0 && etcdfake.Writes(req) && mentions(req, "second") && !locked {
			if times--; !rejected.IsZero() {
				waited += time.Since(rejected)
			}
			defer func() { rejected = time.Now() }()
			time.Sleep(roundTrip)
			fakemeta.Do(w.t, other, kvtest.PutTxn(neighbour, ""))
			fakemeta.Do(w.t, other, kvtest.DeleteTxn(neighbour, ""))
		}
		return do()
	})
	txn := kvtest.PutTxn(key, "second")
	txn.Success = append(txn.Success, kvtest.PutTxn(key+"2", "").Success...)
	rev := fakemeta.Do(w.t, w.Engine, txn)
	require.Equal(w.t, rev, w.get(key).ModRevision)
	return locked, waited
}

func TestOvertakenWriteRetriesAtOnceWithoutLocks(t *testing.T) {
	run(t, func(t *testing.T, w *world) {
		locked, waited := w.overtake(8)
		require.False(t, locked)
		require.Zero(t, waited)
	})
}

func TestWriteThatIsAlwaysOvertakenTakesLocks(t *testing.T) {
	run(t, func(t *testing.T, w *world) {
		locked, _ := w.overtake(100)
		require.True(t, locked)
	})
}

// Before each attempt, another process locks the key's slot for a write to two members.
func TestWriteThatKeepsMeetingLocksTakesLocks(t *testing.T) {
	run(t, func(t *testing.T, w *world) {
		other, key := w.Open(), w.Key(1, 0)+"mine"
		theirs := kvtest.Txn(kvtest.Put(w.Key(0, 0), ""), kvtest.Put(w.Key(1, 0)+"theirs", ""))
		fakemeta.Do(t, w.Engine, kvtest.PutTxn(key, "first"))
		var others sync.WaitGroup
		defer others.Wait()
		var attempts atomic.Int32
		var locked atomic.Bool
		w.Gates[1].Set(func(_ context.Context, req proto.Message, do func() (proto.Message, error)) (proto.Message, error) {
			if locks(req) && mentions(req, key) {
				locked.Store(true)
			}
			if locked.Load() || !etcdfake.Writes(req) || !mentions(req, "second") {
				return do()
			}
			attempts.Add(1)
			thaw := w.Gates[0].Freeze(etcdfake.Writes)
			others.Go(func() { fakemeta.Do(t, other, theirs) })
			time.Sleep(time.Millisecond) // They lock the slot, and wait for their decision.
			time.AfterFunc(time.Millisecond, thaw)
			return do()
		})
		rev := fakemeta.Do(t, w.Engine, kvtest.PutTxn(key, "second"))
		require.Equal(t, rev, w.get(key).ModRevision)
		require.True(t, locked.Load())
		require.LessOrEqual(t, attempts.Load(), int32(4), "three losses, and a rejection of the whole batch")
	})
}
