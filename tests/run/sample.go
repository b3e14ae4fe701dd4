package main

import (
	"hash/fnv"
	"math/rand/v2"
	"slices"
)

// drawSample chooses a part of the nightly tier and a few of its tests. The same
// commit always gets the same choice.
func drawSample(commit string, all []test) (part, []test) {
	hash := fnv.New64a()
	_, _ = hash.Write([]byte(commit))
	random := rand.New(rand.NewPCG(hash.Sum64(), 0))

	candidates := slices.DeleteFunc(slices.Clone(parts), func(p part) bool { return p.sample == 0 })
	p := candidates[random.IntN(len(candidates))]
	tests := choose(all, p.has)
	random.Shuffle(len(tests), func(i, j int) { tests[i], tests[j] = tests[j], tests[i] })
	return p, tests[:min(p.sample, len(tests))]
}

func choose(tests []test, keep func(test) bool) []test {
	return slices.DeleteFunc(slices.Clone(tests), func(t test) bool { return !keep(t) })
}
