package main

import (
	"strings"
	"testing"
)

// A part of stamp 8 arrives after a part of stamp 10, and after a rebuild has raised the
// member's epoch. With the member's epoch, the late part would lower the clock record.
// Random schedules need thousands of seeds to find this.
func TestALatePartKeepsItsEpoch(t *testing.T) {
	violationWith := func(s Settings) string {
		w := newWorld(1, s)
		secondary := w.members[1]
		decide := func(stamp int64, firstSlot int) *Decision {
			d := &Decision{id: stamp, epoch: 1, stamps: []int64{stamp}, ops: []*Op{{}}, parts: make([][]Event, 2)}
			for i, m := range w.members[:2] {
				d.shares = append(d.shares, Share{member: i, slots: []int{firstSlot + i}})
				w.prepare(m, d.epoch, d.id, 0, d.shares[i])
			}
			w.decide(w.members[0], d.epoch, d)
			return d
		}
		late := decide(8, 0)
		w.applyPartOnce(secondary, decide(10, len(w.members)), 1)
		secondary.epoch++
		w.applyPartOnce(secondary, late, 1)
		return w.violation
	}

	s := settings()
	if v := violationWith(s); v != "" {
		t.Errorf("with the rule: %s", v)
	}
	s.disable(partsKeepEpoch)
	if v, want := violationWith(s), "clock record of M1 is 8"; !strings.HasPrefix(v, want) {
		t.Errorf("without the rule: %q, want a violation that begins with %q", v, want)
	}
}
