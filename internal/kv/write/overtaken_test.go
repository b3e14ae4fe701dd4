package write_test

import (
	"context"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"google.golang.org/protobuf/proto"

	"github.com/metaetcd/metaetcd/internal/testutil/etcdfake"
)

// overtake runs a transaction while another process deletes a different key
// of the same slot just before each of its first attempts. It reports whether
// it took locks, and how long it waited between attempts.
func (w *world) overtake(times int) (locked bool, waited time.Duration) {
	const roundTrip = time.Millisecond
	other, key, neighbour := w.Open(), w.Key(0, 0)+"mine", w.Key(0, 0)+"theirs"
	w.do(w.Engine, put(key, "first", 0))
	w.do(other, put(neighbour, "", 0))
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
			w.do(other, put(neighbour, "", 0))
			w.do(other, remove(neighbour, ""))
		}
		return do()
	})
	txn := put(key, "second", 0)
	txn.Success = append(txn.Success, put(key+"2", "", 0).Success...)
	rev := w.do(w.Engine, txn)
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
