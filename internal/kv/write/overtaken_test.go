package write_test

import (
	"context"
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
