//go:build !unix

package releases_test

import "testing"

func (*process) freeze(t *testing.T) (thaw func()) {
	t.Skip("processes cannot be stopped on this system")
	return nil
}
