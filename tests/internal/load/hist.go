package load

import (
	"math/bits"
	"time"
)

// subBits is the number of bits after the leading one that select a bucket. The
// relative precision is about 1/2^subBits.
const subBits = 6

// Hist is a histogram of durations whose quantiles are accurate to 1.6%.
// Negative durations count as zero. The zero value is empty. It is not safe for
// concurrent use.
type Hist struct {
	buckets [(65 - subBits) << subBits]uint32
	count   int
}

// Add counts one duration.
func (h *Hist) Add(d time.Duration) {
	h.buckets[bucketOf(uint64(max(d, 0)))]++
	h.count++
}

// Merge adds the counts of o.
func (h *Hist) Merge(o *Hist) {
	for i, n := range o.buckets {
		h.buckets[i] += n
	}
	h.count += o.count
}

// Count is the number of durations counted.
func (h *Hist) Count() int { return h.count }

// Quantile returns the q-quantile for 0 < q <= 1, or zero if the histogram is
// empty.
func (h *Hist) Quantile(q float64) time.Duration {
	rank := int(q * float64(h.count))
	for i, n := range h.buckets {
		if rank -= int(n); rank <= 0 && n > 0 {
			return time.Duration(lowerBound(i))
		}
	}
	return 0
}

// bucketOf gives each small value its own bucket. For larger values, it uses
// the position of the leading bit and the next subBits bits.
func bucketOf(v uint64) int {
	shift := bits.Len64(v) - subBits - 1
	if shift <= 0 {
		return int(v)
	}
	return shift<<subBits + int(v>>shift)
}

func lowerBound(bucket int) uint64 {
	shift := bucket>>subBits - 1
	if shift <= 0 {
		return uint64(bucket)
	}
	return uint64(bucket-shift<<subBits) << shift
}
