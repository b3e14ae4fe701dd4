package linearizability

import (
	"os"
	"testing"

	"go.uber.org/goleak"
)

func TestMain(m *testing.M) { goleak.VerifyTestMain(m) }

// rounds returns n, or 20 times n if METAETCD_LONG is set.
func rounds(n int) int {
	if os.Getenv("METAETCD_LONG") != "" {
		return 20 * n
	}
	return n
}
