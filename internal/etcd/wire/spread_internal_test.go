package wire

import (
	"testing"

	"github.com/stretchr/testify/require"
)

// The shortcut and the round robin have different connections to the leader.
func TestACopyAvoidsTheServerOfTheShortcut(t *testing.T) {
	s := &spread{}
	first := &claim{spread: s}
	require.True(t, first.accepts(&link{authority: "leader:2379"}, 3))
	second := &claim{spread: s, isCopy: true}
	require.False(t, second.accepts(&link{authority: "leader:2379"}, 3))
	require.True(t, second.accepts(&link{authority: "follower:2379"}, 3))
}
