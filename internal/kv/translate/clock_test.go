package translate_test

import (
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/metaetcd/metaetcd/internal/format"
	"github.com/metaetcd/metaetcd/internal/kv/translate"
)

// abandoner abandons stamps, each in a single-writer batch that follows its
// last commit.
type abandoner struct {
	*member
	writer *translate.SingleWriter
}

func (l *abandoner) abandon(stamp int64) error {
	b := &translate.Batch{Epoch: 1, Closed: knownClosed, Abandoned: []int64{stamp}, SingleWriter: l.writer}
	resp := l.send(b.Request())
	if resp.Succeeded {
		l.writer = &translate.SingleWriter{Last: resp.Header.Revision}
	}
	_, _, err := b.Decode(resp)
	return err
}

func TestSingleWriterBatchDoesNotLowerTheClock(t *testing.T) {
	l := &abandoner{member: newMember(t)}
	for _, stamp := range []int64{30, 10, 20} {
		require.NoError(t, l.abandon(stamp))
		require.EqualValues(t, 30, l.clock())
	}
	require.NoError(t, l.abandon(40))
	require.EqualValues(t, 40, l.clock())
}

// Raising the epoch writes no manifest, so a single-writer batch must check the
// epoch itself, even if it changes no key.
func TestSingleWriterBatchIsRejectedInALaterEpoch(t *testing.T) {
	l := &abandoner{member: newMember(t)}
	require.NoError(t, l.abandon(10))
	rev := l.put(format.KeyFence, format.Pair(2, 0))
	epoch, wrong := wrongEpoch(l.abandon(11))
	require.True(t, wrong)
	require.EqualValues(t, 2, epoch)
	require.Equal(t, rev, l.get(format.KeyClock, "").Header.Revision)
}
