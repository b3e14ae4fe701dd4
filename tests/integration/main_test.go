package integration

import (
	"os"
	"testing"
	"time"

	"go.uber.org/goleak"
)

func TestMain(m *testing.M) { goleak.VerifyTestMain(m) }

// loadDuration returns d, or 12 times d if METAETCD_LONG is set.
func loadDuration(d time.Duration) time.Duration {
	if os.Getenv("METAETCD_LONG") != "" {
		return 12 * d
	}
	return d
}
