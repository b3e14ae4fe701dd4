package kube

import (
	"context"
	"errors"
	"fmt"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
	"go.uber.org/zap"
	"go.uber.org/zap/zaptest/observer"

	"github.com/metaetcd/metaetcd"
	"github.com/metaetcd/metaetcd/internal/testutil/tier"
)

func TestClusterHealth(t *testing.T) {
	tier.Set(t, tier.CI)
	synctest.Test(t, func(t *testing.T) {
		core, log := observer.New(zap.InfoLevel)
		calls, result := 0, fmt.Errorf("member ash: %w", metaetcd.ErrOutdatedServer)
		h := &clusterHealth{timeout: time.Minute, logger: zap.New(core)}
		h.health = func(context.Context) error {
			calls++
			return result
		}
		require.NoError(t, h.check(t.Context()), "an outdated server is no failure")

		result = errors.New("member ash is unavailable")
		require.NoError(t, h.check(t.Context()))
		require.Equal(t, 1, calls, "a recent result is reused")

		go h.monitor(t.Context())
		time.Sleep(5*healthInterval + healthInterval/2)
		require.Equal(t, 1, log.Len(), "an outage is logged once, although nobody asks")
		require.ErrorIs(t, h.check(t.Context()), result)

		result = nil
		time.Sleep(healthMaxAge)
		require.NoError(t, h.check(t.Context()))
		require.Equal(t, 2, log.Len())
	})
}
