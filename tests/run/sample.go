package main

import (
	"hash/fnv"
	"math/rand/v2"
	"slices"
)

// raceShares is the number of shares of the part race. CI has the time for one.
const raceShares = 3

func randomOf(commit string) *rand.Rand {
	hash := fnv.New64a()
	_, _ = hash.Write([]byte(commit))
	return rand.New(rand.NewPCG(hash.Sum64(), 0))
}

// drawRaced chooses a commit's share of the part race. The tests are dealt out in
// turn, so that each share reaches into all but the smallest packages.
func drawRaced(commit string, all []test) (drawn []test) {
	tests := choose(all, quickRace.has)
	for i := randomOf(commit).IntN(raceShares); i < len(tests); i += raceShares {
		drawn = append(drawn, tests[i])
	}
	return drawn
}

// drawSample chooses a nightly or weekly part and a few of its tests. The same
// commit always gets the same choice.
func drawSample(commit string, all []test) (part, []test) {
	random := randomOf(commit)
	candidates := slices.DeleteFunc(slices.Clone(parts), func(p part) bool { return p.sample == 0 })
	p := candidates[random.IntN(len(candidates))]
	tests := choose(all, p.has)
	random.Shuffle(len(tests), func(i, j int) { tests[i], tests[j] = tests[j], tests[i] })
	return p, tests[:min(p.sample, len(tests))]
}

func choose(tests []test, keep func(test) bool) []test {
	return slices.DeleteFunc(slices.Clone(tests), func(t test) bool { return !keep(t) })
}
