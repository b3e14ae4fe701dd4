package cutover

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"
)

func TestExpiries(t *testing.T) {
	const unknown, aged, extended, longest = 1, 2, 3, 4
	const maxTTL = 9_000_000_000 // etcd's
	var e Expiries
	asked := time.Now()
	after := func(seconds time.Duration) time.Time { return asked.Add(seconds * time.Second) }
	require.True(t, e.MayExpireBy(unknown, asked))

	e.Note(aged, asked, 40, 60)
	e.Note(aged, after(1), -1, 0)
	require.False(t, e.MayExpireBy(aged, after(38)), "it was revoked")
	require.True(t, e.MayExpireBy(aged, after(40)))

	e.Note(extended, asked, 90, 60)
	require.True(t, e.MayExpireBy(extended, after(60)))

	e.Note(longest, asked, maxTTL, maxTTL)
	e.Retain(map[int64]int64{longest: maxTTL})
	require.Len(t, e.earliest, 1)
	require.False(t, e.MayExpireBy(longest, after(3600)))
}
