package cli_test

import (
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/metaetcd/metaetcd/cmd/metaetcd/internal/cli"
)

func TestLateProgressShowsOnlyLongWork(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		work := func(step time.Duration) string {
			var out strings.Builder
			p := cli.NewByteProgress(&out, "read", 4e6)
			for range 4 {
				time.Sleep(step)
				p.Add(1e6)
			}
			p.Done()
			return out.String()
		}
		require.Empty(t, work(time.Second))
		require.Equal(t, "MB read: 2 of 4, 16s left\nMB read: 4 of 4\n", work(6*time.Second))
	})
}
