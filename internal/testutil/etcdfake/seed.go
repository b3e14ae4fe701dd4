package etcdfake

import (
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/metaetcd/metaetcd/internal/format"
	"github.com/metaetcd/metaetcd/internal/testutil/kvtest"
)

// Seed puts a key directly on s, and fails the test if s rejects the put.
func Seed[K kvtest.Bytes](t testing.TB, s *Server, key K, value []byte) {
	t.Helper()
	_, err := s.handle(kvtest.PutTxn(key, value))
	require.NoError(t, err)
}

// SeedMember writes the records of an unlocked member that was never compacted.
func SeedMember(t testing.TB, s *Server, epoch, fence, highest int64) {
	t.Helper()
	Seed(t, s, format.KeyFence, format.Pair(epoch, fence))
	Seed(t, s, format.KeyClock, format.ClockRecord{Epoch: epoch, Highest: highest}.Value())
	Seed(t, s, format.KeyCompacted, format.Number(0))
	Seed(t, s, format.KeyLock, nil)
}
