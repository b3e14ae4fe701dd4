package clockaudit

import (
	"fmt"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/metaetcd/metaetcd/internal/format"
	"github.com/metaetcd/metaetcd/internal/testutil/tier"
	"github.com/metaetcd/metaetcd/metaetcdtest"
)

// recorder is a test whose errors are collected instead of failing it.
type recorder struct {
	*testing.T
	errors *[]string
}

func (r recorder) Errorf(format string, args ...any) {
	*r.errors = append(*r.errors, fmt.Sprintf(format, args...))
}

func TestAFaultInTheLastRevisionFailsTheTest(t *testing.T) {
	tier.Set(t, tier.CI)
	var errors []string
	t.Run("audited", func(t *testing.T) {
		c := Follow(recorder{t, &errors}, metaetcdtest.New(t, 1, metaetcdtest.WithUnsafeNoFsync()))
		put, err := c.Client(t).Put(t.Context(), "k", "v")
		require.NoError(t, err)
		unraised := format.EncodeManifest(format.MarksOf(format.MarkAbandoned, put.Header.Revision+1)...)
		_, err = c.Members[0].Client(t).Put(t.Context(), format.KeyManifest, string(unraised))
		require.NoError(t, err)
	})
	require.Len(t, errors, 1)
	require.Contains(t, errors[0], format.ErrClockBehind.Error())
}
