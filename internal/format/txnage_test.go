package format

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"
)

func TestTxnIDsAreOrderedByAgeAcrossTheWrap(t *testing.T) {
	wrap := time.UnixMilli(400 << 32)
	for _, began := range []time.Time{wrap.Add(-time.Hour), wrap.Add(-time.Millisecond), wrap} {
		first, twin := NewTxnID().WithAge(began), NewTxnID().WithAge(began)
		later := NewTxnID().WithAge(began.Add(time.Millisecond))
		require.True(t, first.Older(later))
		require.False(t, later.Older(first))
		require.False(t, first.Older(first))
		require.NotEqual(t, first.Older(twin), twin.Older(first))
	}
}
