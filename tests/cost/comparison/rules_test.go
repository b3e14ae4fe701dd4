package comparison

import (
	"regexp"
	"slices"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/metaetcd/metaetcd/internal/testutil/tier"
	"github.com/metaetcd/metaetcd/tests/internal/simnet"
)

func TestADrawFailsOnlyIfEachAttemptIsWorse(t *testing.T) {
	tier.Set(t, tier.CI)
	base := figures{Time: 100 * time.Millisecond, Longest: 10 * time.Millisecond, Entries: 2, Bytes: 100_000}
	changed := func(change func(*figures)) figures {
		f := base
		change(&f)
		return f
	}
	slower := changed(func(f *figures) { f.Time = 151 * time.Millisecond })
	larger := changed(func(f *figures) { f.Bytes = 151_000 })
	always := func(f figures) []figures { return slices.Repeat([]figures{f}, attempts) }
	twice := func(choices, figure string) []tradeOff {
		return []tradeOff{{choices: choices, figures: []string{figure}, factor: 2}}
	}
	for name, c := range map[string]struct {
		attempts []figures
		accepted []tradeOff
		want     string
	}{
		"at the tolerance":        {attempts: []figures{changed(func(f *figures) { f.Time = 150 * time.Millisecond })}},
		"periodic entries":        {attempts: []figures{changed(func(f *figures) { f.Entries = 6 })}},
		"slower":                  {attempts: always(slower), want: "time"},
		"longer wait":             {attempts: always(changed(func(f *figures) { f.Longest *= 2 })), want: "longest"},
		"slower get of others":    {attempts: always(changed(func(f *figures) { f.BystanderGet = 2 * simnet.RoundTrip })), want: "bystander's get"},
		"slower put of others":    {attempts: always(changed(func(f *figures) { f.BystanderPut = 2 * simnet.RoundTrip })), want: "bystander's put"},
		"more entries":            {attempts: always(changed(func(f *figures) { f.Entries = 7 })), want: "entries"},
		"more bytes":              {attempts: always(larger), want: "bytes"},
		"an error":                {attempts: always(changed(func(f *figures) { f.Failed = 1 })), want: "failed"},
		"good at last":            {attempts: append(always(slower)[1:], base)},
		"worse in another figure": {attempts: []figures{slower, larger}},
		"accepted":                {attempts: []figures{slower}, accepted: twice("kind=put", "time")},
		"beyond what is accepted": {always(changed(func(f *figures) { f.Time *= 3 })), twice("kind=put", "time"), "time"},
		"another draw accepted":   {always(slower), twice("kind=get", "time"), "time"},
		"another figure accepted": {always(slower), twice("kind=put", "bytes"), "time"},
	} {
		left := c.attempts[1:]
		got := regressions("kind=put callers=4", c.attempts[0], base, c.accepted, func() (figures, figures) {
			require.NotEmpty(t, left, "%s: too many attempts", name)
			next := left[0]
			left = left[1:]
			return next, base
		})
		assert.Equal(t, c.want, got, name)
		assert.Empty(t, left, "%s: too few attempts", name)
	}
}

func TestEachTradeOffNamesADrawAndAGain(t *testing.T) {
	tier.Set(t, tier.CI)
	var descriptions []string
	for number := range nightlyDraws {
		descriptions = append(descriptions, newDraw(number, nil).String())
		require.Equal(t, descriptions[number], newDraw(number, nil).String(), "a draw must follow from its number")
	}
	for _, accepted := range tradeOffs {
		assert.True(t, slices.ContainsFunc(descriptions, regexp.MustCompile(accepted.choices).MatchString), accepted.choices)
		assert.NotEmpty(t, accepted.gain, accepted.choices)
	}
}
