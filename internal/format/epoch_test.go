package format

import (
	"bytes"
	"encoding/hex"
	"testing"

	"github.com/stretchr/testify/require"
)

var clockEpochs = []int64{1, 2, 3, 1000, ReshardedEpochs + 4, ReshardedEpochs + 6, ReshardedEpochs + 2002}

func TestNoClockSharesAnEpochWithAFreeze(t *testing.T) {
	for _, epoch := range clockEpochs {
		freeze := FreezeEpoch(epoch)
		require.True(t, IsFreeze(freeze))
		require.Greater(t, freeze, epoch)
		require.False(t, IsFreeze(NextEpoch(epoch)))
		require.Equal(t, freeze+1, NextEpoch(freeze))
	}
}

// Guards compare the stored bytes, and earlier releases reject a set top bit.
func TestEpochsSortAsStored(t *testing.T) {
	var before []byte
	for _, epoch := range clockEpochs {
		stored := Pair(epoch, 7)
		require.Positive(t, bytes.Compare(stored, before))
		require.Equal(t, epoch > ReshardedEpochs, stored[0]&0x80 != 0)
		parsed, fence, err := ParsePair(stored)
		require.NoError(t, err)
		require.Equal(t, []int64{epoch, 7}, []int64{parsed, fence})
		before = stored
	}
	require.Equal(t, "800000003b9aca03", hex.EncodeToString(EpochPrefix(FreezeEpoch(1))))
}
