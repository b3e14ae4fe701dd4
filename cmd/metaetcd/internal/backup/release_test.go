package backup

import (
	"encoding/json"
	"io"
	"os"
	"path/filepath"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	clientv3 "go.etcd.io/etcd/client/v3"
)

// Release 0.4 wrote this backup: a run that was killed, one that took
// over after a pause, a second beside it, and a new chain after a compaction. The
// JSON file has what the meta cluster itself returned at some moments. Never
// change them.
func TestBackupOfRelease04(t *testing.T) {
	dir := filepath.Join("testdata", "release0.4")
	text, err := os.ReadFile(dir + ".json")
	require.NoError(t, err)
	var moments []struct {
		Revision    int64
		Time        time.Time
		Keys, Users []string
		Leases      map[clientv3.LeaseID]int64
	}
	require.NoError(t, json.Unmarshal(text, &moments))
	require.Len(t, moments, 5)
	c, err := Open(t.Context(), dir)
	require.NoError(t, err)
	require.NoError(t, c.Verify(t.Context(), io.Discard))
	for _, m := range moments {
		require.Equal(t, m.Keys, keys(t, restore(t, c.store, Point{Revision: m.Revision}), 0))
		restored := restore(t, c.store, Point{Time: m.Time})
		require.Equal(t, m.Keys, keys(t, restored, 0))
		require.Equal(t, m.Leases, ttls(t, restored))
		require.Equal(t, m.Users, userNames(restored.Auth))
	}
	require.Equal(t, moments[4].Keys, keys(t, restore(t, c.store, Point{}), 0))
	require.Contains(t, restoreError(t, c.store, Point{Time: moments[1].Time.Add(5 * time.Second)}), "is in a gap")
	require.Empty(t, c.expired(time.Hour))

	// A directory that `backup list` prints has its own newest state, but knows how
	// far the whole backup has come.
	older, err := Open(t.Context(), filepath.Join(dir, c.List().Spans[0].Directory)+"/")
	require.NoError(t, err)
	require.NoError(t, older.Verify(t.Context(), io.Discard))
	restored, err := older.Restore(t.Context(), Point{}, t.TempDir(), io.Discard)
	require.NoError(t, err)
	defer func() { require.NoError(t, restored.Close()) }()
	require.Equal(t, moments[3].Keys, keys(t, restored, 0))
	require.Equal(t, moments[4].Revision, older.Highest())
}
