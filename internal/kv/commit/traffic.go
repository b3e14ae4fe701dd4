package commit

import (
	"sync/atomic"

	"github.com/cespare/xxhash/v2"

	"github.com/metaetcd/metaetcd/internal/syncutil"
)

// traffic is what this process has on its way, as far as a read has to know it that goes past it; see Pipeline.Quiet.
type traffic struct {
	keys    [1 << 14]atomic.Int32 // operations, by a hash of their keys; a read whose key shares the hash with one of them has to wait
	any     atomic.Int64          // what may change any key: exclusive operations, and stamps that do not travel in a lane
	crossed syncutil.Watermark    // see Crossed
	unsure  syncutil.Watermark    // the highest stamp of which nobody will find out whether it landed
}

// keyHash stands for a key where it does no harm to take two for one: somebody waits without need.
type keyHash uint64

func hashOf(key []byte) keyHash { return keyHash(xxhash.Sum64(key)) }

func (t *traffic) of(key keyHash) *atomic.Int32 { return &t.keys[key%keyHash(len(t.keys))] }

// add counts an operation before it has a stamp, and with -1 when its outcome is known.
func (t *traffic) add(op *Op, n int32) {
	for _, k := range op.hashes {
		t.of(k).Add(n)
	}
	if op.exclusive() {
		t.any.Add(int64(n))
	}
}

// Quiet reports whether nothing of this process is on its way that may change a key, but for what gets its stamp after the call. Of stamps up to unsure
// nobody knows that but the log, when it is closed there.
func (p *Pipeline) Quiet(key []byte) (unsure int64, quiet bool) {
	quiet = p.traffic.of(hashOf(key)).Load() == 0 && p.traffic.any.Load() == 0
	return p.traffic.unsure.Load(), quiet
}

// Crossed is the highest stamp of this process that may have parts which land after its outcome is known. Asked after Quiet, it covers all that
// Quiet has not seen on its way.
func (p *Pipeline) Crossed() int64 { return p.traffic.crossed.Load() }
