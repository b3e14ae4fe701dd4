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
)

func TestReadiness(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		core, log := observer.New(zap.InfoLevel)
		calls, result := 0, fmt.Errorf("member ash: %w", metaetcd.ErrOutdatedServer)
		r := &readiness{timeout: time.Minute, logger: zap.New(core), health: func(context.Context) error {
			calls++
			return result
		}}
		require.NoError(t, r.check(t.Context()), "an outdated server is no failure")

		result = errors.New("member ash is unavailable")
		require.NoError(t, r.check(t.Context()))
		require.Equal(t, 1, calls, "a recent result is reused")

		time.Sleep(readinessMaxAge)
		ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
		defer cancel()
		require.ErrorIs(t, r.wait(ctx), context.DeadlineExceeded)
		require.ErrorIs(t, r.check(t.Context()), result)
		require.Equal(t, 1, log.Len(), "an outage is logged once")

		result = nil
		require.NoError(t, r.wait(t.Context()))
		require.Equal(t, 2, log.Len())
	})
}
