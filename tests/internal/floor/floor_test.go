package floor

import (
	"flag"
	"io"
	"math"
	"strings"
	"testing"
)

func sheetOf(t *testing.T, args ...string) *Sheet {
	t.Helper()
	fs := flag.NewFlagSet("bench", flag.ContinueOnError)
	for _, name := range []string{"run", "binary", "writers"} {
		fs.String(name, "", "")
	}
	if err := fs.Parse(args); err != nil {
		t.Fatal(err)
	}
	return NewSheet(fs, "binary")
}

func TestJudge(t *testing.T) {
	for _, c := range []struct {
		name  string
		args  []string
		value float64
		floor Floor
		fails bool
	}{
		{name: "on a minimum", value: 0.8, floor: AtLeast(0.8)},
		{name: "below a minimum", value: 0.79, floor: AtLeast(0.8), fails: true},
		{name: "on a maximum", value: 2, floor: AtMost(2)},
		{name: "above a maximum", value: 2.01, floor: AtMost(2), fails: true},
		{name: "above a maximum of zero", value: 1, floor: AtMost(0), fails: true},
		{name: "NaN against a minimum", value: math.NaN(), floor: AtLeast(1), fails: true},
		{name: "NaN against a maximum", value: math.NaN(), floor: AtMost(1), fails: true},
		{name: "nothing to judge", value: 1, fails: true},
		{name: "only figures without a floor are selected", args: []string{"-run=put"}, value: 1},
		{name: "neutral flags", args: []string{"-run=put", "-binary=b"}, value: 0.5, floor: AtLeast(1), fails: true},
		{name: "other conditions", args: []string{"-writers=1"}, value: 0.5, floor: AtLeast(1)},
	} {
		t.Run(c.name, func(t *testing.T) {
			s := sheetOf(t, c.args...)
			s.Add("figure", c.value, c.floor)
			if err := s.Judge(io.Discard); (err != nil) != c.fails {
				t.Fatalf("got %v, want failure: %t", err, c.fails)
			}
		})
	}
}

func TestFiguresStandBesideTheirFloors(t *testing.T) {
	s := sheetOf(t)
	s.Add("put", 0.5, AtLeast(0.8))
	s.Add("delete", 0.1, Floor{})
	s.Add("get, latency", 1.25, AtMost(2))
	var out strings.Builder
	err := s.Judge(&out)
	const want = `
figure        measured  goal
put           0.50      at least 0.8  MISSED
get, latency  1.25      at most 2
`
	if out.String() != want {
		t.Errorf("got%s\nwant%s", out.String(), want)
	}
	if err == nil || err.Error() != "put is 0.5, but must be at least 0.8" {
		t.Errorf("got the error %v", err)
	}
}

func TestKnownMissFailsOnlyBeyondItsCeiling(t *testing.T) {
	knownMisses["figure"] = miss{3, "its cause"}
	defer delete(knownMisses, "figure")
	for value, want := range map[float64]string{2: "at most 2\n", 3: "known miss, at most 3: its cause\n", 3.1: "MISSED\n"} {
		s := sheetOf(t)
		s.Add("figure", value, AtMost(2))
		var out strings.Builder
		if err := s.Judge(&out); (err != nil) != (value > 3) || !strings.HasSuffix(out.String(), want) {
			t.Errorf("%g: got the error %v, and%s", value, err, out.String())
		}
	}
}
