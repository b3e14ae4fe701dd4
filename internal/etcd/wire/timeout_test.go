package wire_test

import (
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/metaetcd/metaetcd/internal/etcd/wire"
)

func TestRetryTimeoutGrowsOnlyAfterATimeout(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		for first, later := range map[time.Duration]time.Duration{time.Second: wire.CommitTimeout, time.Minute: time.Minute} {
			timeout := wire.RetryTimeout{First: first}
			_, cancel := timeout.Limit(t.Context())
			cancel()
			for _, want := range []time.Duration{first, later, later} {
				began := time.Now()
				ctx, cancel := timeout.Limit(t.Context())
				<-ctx.Done()
				cancel()
				require.Equal(t, want, time.Since(began))
			}
		}
	})
}
