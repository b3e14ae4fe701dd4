package port_test

import (
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/metaetcd/metaetcd/internal/testutil/port"
)

// Independent draws would repeat about 20 of 1,000 ports.
func TestNoPortIsHandedOutTwice(t *testing.T) {
	seen := map[string]bool{}
	for range 1000 {
		addr, err := port.FreeAddress()
		require.NoError(t, err)
		require.False(t, seen[addr], addr)
		seen[addr] = true
	}
}
