//go:build !unix

package releases_test

import (
	"testing"

	"github.com/metaetcd/metaetcd/internal/testutil/tier"
)

func (*process) freeze(t *testing.T) (thaw func()) {
	tier.NotApplicable(t, "processes cannot be stopped on this system")
	return nil
}
