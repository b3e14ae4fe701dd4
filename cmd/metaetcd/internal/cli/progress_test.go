package cli_test

import (
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/metaetcd/metaetcd/cmd/metaetcd/internal/cli"
)

// The time left counts only the work of this run.
func TestStepsPrintTheTimeLeft(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var out strings.Builder
		copying := cli.NewStep(&out, "copying", "keys", 500, 1000)
		copying.Set(600)
		time.Sleep(13 * time.Second)
		copying.Set(620)
		copying.Done()
		purging := cli.NewStep(&out, "purging", "keys", 0, 7)
		purging.Set(7)
		purging.Done()
		require.Equal(t, `copying: 500 of 1000 keys
copying: 600 of 1000 keys, 40s left
copying: 620 of 1000 keys, 41s left
purging: 0 of 7 keys
purging: 7 of 7 keys
`, out.String())
	})
}

func TestStepsSayThatACompleteCountIsNoHang(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var out strings.Builder
		step := cli.NewStep(&out, "purging", "keys", 7, 7)
		time.Sleep(15 * time.Second)
		step.Done()
		require.Equal(t, "purging: 7 of 7 keys\npurging: 7 of 7 keys, finishing\n", out.String())
	})
}

func TestProgressSaysThatACompleteCountIsNoHang(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var out strings.Builder
		progress := cli.NewProgress(&out, "keys read", 7)
		progress.Add(7)
		time.Sleep(15 * time.Second)
		progress.Done()
		require.Equal(t, "keys read: 7 of 7, finishing\nkeys read: 7 of 7\n", out.String())
	})
}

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

func TestRate(t *testing.T) {
	for text, want := range map[string]cli.Rate{"0": 0, "4096": 4096, "500k": 500e3, "20MB": 20e6, "20 mb/s": 20e6, "1.5MiB": 3 << 19, "1Gi": 1 << 30} {
		var r cli.Rate
		require.NoError(t, r.Set(text), text)
		require.Equal(t, want, r, text)
	}
	for _, text := range []string{"", "fast", "-1MB", "20", "0.5", "1,5MB", "20Mbit", "20MB/min", "10EB", "1e400"} {
		require.Error(t, new(cli.Rate).Set(text), text)
	}
}
