package history

import (
	"context"

	"github.com/metaetcd/metaetcd/internal/format"
)

// HighestReader is Highest for a caller that asks repeatedly. It searches for
// the start of each epoch only once. It is safe for concurrent use.
type HighestReader struct{ member *corrected }

// NewHighestReader returns a HighestReader for one member.
func NewHighestReader(m Member) *HighestReader { return &HighestReader{correct(m)} }

// At returns the highest stamp that had arrived by member revision rev, at
// which the caller has read the `clock` record.
func (h *HighestReader) At(ctx context.Context, rev int64, clock format.ClockRecord) (int64, error) {
	floor, err := h.member.floor(ctx, clock.Epoch, rev)
	return max(clock.Highest, floor), err
}
