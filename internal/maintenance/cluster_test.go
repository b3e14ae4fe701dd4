package maintenance

import (
	"testing"

	"github.com/stretchr/testify/require"
)

func TestCombineShowsTheWorstMember(t *testing.T) {
	for name, c := range map[string]struct {
		members []Space // size, in use, quota
		want    Space
	}{
		"alike":                   {[]Space{{500, 100, 1000}, {500, 100, 1000}}, Space{1000, 200, 2000}},
		"one is nearly full":      {[]Space{{768, 100, 1024}, {132, 100, 1024}}, Space{900, 200, 1200}},
		"one has a smaller quota": {[]Space{{100, 100, 100}, {100, 100, 1000}}, Space{200, 200, 200}},
		"one cannot shrink":       {[]Space{{900, 900, 1000}, {900, 10, 1000}}, Space{1800, 1800, 2000}},
		"one reports no quota":    {[]Space{{768, 100, 1024}, {1, 1, 0}}, Space{769, 101, 0}},
		"none responds":           {},
	} {
		require.Equal(t, c.want, Combine(c.members), name)
	}
}
