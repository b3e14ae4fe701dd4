package format

import (
	"errors"
	"fmt"

	"go.etcd.io/etcd/api/v3/mvccpb"
)

// The ways in which a member revision can break the invariant of ClockAudit.
var (
	ErrClockWentBack = errors.New("the record `clock` went back")
	ErrClockBehind   = errors.New("the record `clock` is below a stamp that a manifest names")
	ErrClockUnnamed  = errors.New("the record `clock` was raised to a stamp that no manifest names")
)

// ClockAudit checks the history of one member against this invariant: after
// every member revision, the stamp in the record `clock` equals the highest
// stamp that manifests have named, of whatever kind, or the revision that the
// member was created with if that is higher. Neither the stamp nor the epoch
// ever goes back.
//
// The audit may begin at any revision: it trusts the first `clock` it sees for
// everything earlier. The zero value is ready to use.
type ClockAudit struct {
	begun bool
	clock ClockRecord // as last put
	named int64       // the stamp that the record should hold
}

// Next checks the member's next revision, given the pairs that it put. Only the
// manifests and `clock` are read, so other pairs may be left out. Next reports
// the revision that causes a fault, not the later ones in which it persists.
func (a *ClockAudit) Next(rev int64, puts []*mvccpb.KeyValue) error {
	clock, stamp, put, err := readClockAndStamp(puts)
	if err != nil {
		return fmt.Errorf("member revision %d: %w", rev, err)
	}
	before := a.clock
	switch {
	case !put && !a.begun:
		return nil
	case !put:
		clock = before
	case !a.begun, clock.Epoch == 0 && before.Epoch == 0:
		// Only creation and import write epoch 0, without a manifest.
		a.begun, a.named, before = true, clock.Highest, clock
	}
	a.clock, a.named = clock, max(a.named, stamp)
	switch {
	case clock.Highest < before.Highest || clock.Epoch < before.Epoch:
		return fmt.Errorf("%w from stamp %d in epoch %d to stamp %d in epoch %d at member revision %d",
			ErrClockWentBack, before.Highest, before.Epoch, clock.Highest, clock.Epoch, rev)
	case clock.Highest < stamp:
		return fmt.Errorf("%w: %d against %d at member revision %d", ErrClockBehind, clock.Highest, stamp, rev)
	case clock.Highest > max(a.named, before.Highest):
		return fmt.Errorf("%w: %d against %d at member revision %d", ErrClockUnnamed, clock.Highest, a.named, rev)
	}
	return nil
}

// NextEvents is Next for the events of a member revision.
func (a *ClockAudit) NextEvents(rev int64, events []*mvccpb.Event) error {
	var puts []*mvccpb.KeyValue
	for _, ev := range events {
		if ev.Type == mvccpb.Event_PUT {
			puts = append(puts, ev.Kv)
		}
	}
	return a.Next(rev, puts)
}

// readClockAndStamp returns the record `clock`, if it is among the pairs, and
// the highest stamp that their manifests name.
func readClockAndStamp(kvs []*mvccpb.KeyValue) (clock ClockRecord, stamp int64, put bool, err error) {
	for _, kv := range kvs {
		var entries []Mark
		switch KindOf(kv.Key) {
		case KindClock:
			clock, err = ParseClock(kv.Value)
			put = true
		case KindManifest, KindNested:
			entries, err = DecodeManifest(kv.Value)
		}
		if err != nil {
			return clock, 0, false, err
		}
		for i := range entries {
			stamp = max(stamp, entries[i].Stamp)
		}
	}
	return clock, stamp, put, nil
}
