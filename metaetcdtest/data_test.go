package metaetcdtest_test

import (
	"testing"

	"github.com/stretchr/testify/require"
)

func TestMountBringsTheOldEtcdBack(t *testing.T) {
	n := newNode(t)
	cli := n.Client(t)
	keys := func() (all []string) {
		for _, key := range []string{"old", "new"} {
			resp, err := cli.Get(t.Context(), key)
			require.NoError(t, err)
			if resp.Count > 0 {
				all = append(all, key)
			}
		}
		return all
	}
	_, err := cli.Put(t.Context(), "old", "")
	require.NoError(t, err)

	n.Stop()
	disk := n.Unmount()
	n.Start()
	require.Empty(t, keys())
	_, err = cli.Put(t.Context(), "new", "")
	require.NoError(t, err)

	n.Stop()
	disk.Mount()
	n.Start()
	require.Equal(t, []string{"old"}, keys())
}
