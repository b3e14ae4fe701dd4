package linearizability

import (
	"testing"

	"go.uber.org/goleak"

	"github.com/metaetcd/metaetcd/internal/testutil/tier"
)

func TestMain(m *testing.M) { goleak.VerifyTestMain(m) }

// rounds returns n, or 20 times n at night.
func rounds(n int) int {
	if tier.AtNight() {
		return 20 * n
	}
	return n
}
