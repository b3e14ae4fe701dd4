package metaetcdtest

import (
	"testing"

	"github.com/stretchr/testify/require"
)

// Independent draws would repeat about 20 of 1,000 ports.
func TestNoPortIsHandedOutTwice(t *testing.T) {
	seen := map[string]bool{}
	for range 1000 {
		addr, err := freeAddr()
		require.NoError(t, err)
		require.False(t, seen[addr], addr)
		seen[addr] = true
	}
}
