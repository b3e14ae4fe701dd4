package feed

import (
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/metaetcd/metaetcd/internal/log/mergedlog"
)

// Known is the highest of the acknowledged writes, the compacted revision, and
// the closed revisions of this and earlier logs.
func TestKnown(t *testing.T) {
	c := &Current{Shared: &Shared{}}
	require.Zero(t, c.Known())
	c.RecordReturned(3)
	c.RecordReturned(2)
	require.EqualValues(t, 3, c.Known())
	require.Zero(t, c.Closed(), "it may not be closed")
	c.Compacted.Raise(5)
	require.EqualValues(t, 5, c.Known(), "another process compacted above this one's closed revision")
	c.closedBefore.Raise(9)
	c.log.Store(mergedlog.New(mergedlog.Config{Members: 1}))
	require.EqualValues(t, 9, c.Closed(), "the new log has not begun")
	require.EqualValues(t, 9, c.Known())
}
