package reshard

import (
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/metaetcd/metaetcd/internal/format"
)

// Otherwise the survey would report that nothing moves, and the check of free space would pass.
func TestASurveyOfAnInvalidLayoutFails(t *testing.T) {
	_, err := new(Mover).survey(t.Context(), &View{}, nil, format.Layout{}, exact)
	require.Error(t, err)
}
