package backup

import (
	"context"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/metaetcd/metaetcd"
)

// The pause between failed snapshots grows to minutes during an outage.
func TestSnapshotFollowsAnOutageAtOnce(t *testing.T) {
	inOutageSite(t, func(s *outageSite) {
		waiting := s.config
		s.config = func() metaetcd.Config {
			cfg := waiting()
			cfg.AwayTimeout = 10 * time.Second // as the command sets it
			return cfg
		}
		s.run = s.start(func(cfg *Config) {
			cfg.Interval, cfg.Timeout, cfg.Keep = 2*time.Second, 10*time.Second, time.Hour
			target := cfg.Store.(*faulty)
			target.intercept(func(_ context.Context, name string, _ int64) error {
				if strings.HasSuffix(name, kindSegment) { // The first snapshot follows it.
					target.intercept(nil)
					s.takeDown("b")
				}
				return nil
			})
		})
		time.Sleep(3 * time.Minute)
		require.NotEmpty(s.t, s.target.names(kindSegment))
		require.Empty(s.t, s.target.names(kindSnapshot))
		s.bringBack("b")
		s.await("there is a snapshot", 2*usualLag, func() bool { return len(s.target.names(kindSnapshot)) > 0 })
	})
}
