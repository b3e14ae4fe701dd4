package commit

import (
	"sync/atomic"

	"github.com/cespare/xxhash/v2"

	"github.com/metaetcd/metaetcd/internal/syncutil"
)

// traffic tracks this process's unfinished writes. A read of a key need not wait for them if none
// of them can change that key; see Pipeline.Quiet.
type traffic struct {
	// keys counts operations by key hash. A collision only makes a read wait.
	keys [1 << 14]atomic.Int32
	// any counts writes that may change any key: exclusive operations, and
	// stamps from Pipeline.Take.
	any        atomic.Int64
	maxCross   syncutil.Watermark // maxCross holds the value that Pipeline.MaxCrossStamp returns.
	maxUnknown syncutil.Watermark // maxUnknown is the highest stamp whose write ended with ErrUnknown.
}

// keyHash stands in for a key where a collision only causes a needless wait.
type keyHash uint64

func hashOf(key []byte) keyHash { return keyHash(xxhash.Sum64(key)) }

func (t *traffic) of(key keyHash) *atomic.Int32 { return &t.keys[key%keyHash(len(t.keys))] }

// add adds n to the count of unfinished writes for each of op's keys. n is 1 before op gets a
// stamp, and -1 when op finishes.
func (t *traffic) add(op *Op, n int32) {
	for _, k := range op.hashes {
		t.of(k).Add(n)
	}
	if op.exclusive() {
		t.any.Add(int64(n))
	}
}

// Quiet reports whether this process has no unfinished write that may change key, apart from
// writes that get their stamps after the call. It also returns maxUnknown, the highest stamp whose
// write has ended with ErrUnknown. Such writes count as finished but may still commit, so their
// outcomes are known only once the log has closed maxUnknown.
func (p *Pipeline) Quiet(key []byte) (maxUnknown int64, quiet bool) {
	quiet = p.traffic.of(hashOf(key)).Load() == 0 && p.traffic.any.Load() == 0
	return p.traffic.maxUnknown.Load(), quiet
}

// MaxCrossStamp returns the highest stamp that Take has allocated. Such a stamp belongs to a
// cross-member transaction, whose writes may reach some members after its outcome is known.
// When called after Quiet, MaxCrossStamp covers every such stamp that Quiet did not count.
func (p *Pipeline) MaxCrossStamp() int64 { return p.traffic.maxCross.Load() }
