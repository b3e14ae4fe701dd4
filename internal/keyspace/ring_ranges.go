package keyspace

import (
	"bytes"
	"slices"
)

// MembersOf returns the members that may hold keys of an etcd range, in
// ascending order. It returns nil for an empty range.
//
// The result is exact: each member owns the slot of some possible key in the
// range.
func (r *Ring) MembersOf(key, end []byte) []int {
	whole := RangeOf(key, end)
	switch {
	case whole.Single():
		return []int{r.MemberOf(key)}
	case whole.Empty():
		return nil
	case r.regions == nil:
		return r.membersIn(whole, NoRule)
	}
	var members []int
	for i := r.regionAt(key); ; i++ {
		part, last := whole, i == len(r.regions)-1 || !whole.Contains(r.regions[i+1].from)
		if !last {
			part.End = r.regions[i+1].from
		}
		if bytes.Equal(part.End, noEnd) && !last { // the region holds only the empty key
			whole.Key = part.End
			continue
		}
		for _, m := range r.membersIn(part, r.regions[i].rule) {
			members = insert(members, m)
		}
		if last {
			return members
		}
		whole.Key = part.End
	}
}

// membersIn is MembersOf for a non-empty range whose keys have the same rule.
func (r *Ring) membersIn(whole Range, rule int) (members []int) {
	policy, holders, key, end := r.policy, r.holders, whole.Key, whole.End
	if rule != NoRule {
		policy, holders = r.placed[rule].policy, r.placed[rule].members
	}
	// If the separator is 0xff, the end of a prefix may begin another prefix.
	for n, shared := policy.route(key); shared; n, shared = policy.route(key) {
		members = insert(members, r.MemberOf(key))
		behind := Prefix(key[:n]).End
		if !whole.Contains(behind) { // also if the prefix has no end, as {0} is below key
			return members
		}
		key = behind
	}
	// Now key has too few separators to share a prefix with its successors, and
	// so do the keys formed by appending zeros to it. If the range contains all
	// of those, it covers every slot.
	if whole.Unbounded() || !isZeros(key, end) {
		return slices.Clone(holders)
	}
	for n := len(key); n < len(end) && len(members) < len(holders); n++ {
		members = insert(members, r.MemberOf(end[:n]))
	}
	return members
}

// OneSlot returns the slot of an etcd range if all its keys are certain to
// share one.
func (r *Ring) OneSlot(key, end []byte) (slot int, shared bool) {
	whole := RangeOf(key, end)
	if whole.Single() {
		return r.Slot(key), true
	}
	if r.regions != nil {
		i := r.regionAt(key)
		if r.regions[i].rule != NoRule || i+1 < len(r.regions) && whole.Contains(r.regions[i+1].from) {
			return 0, false
		}
	}
	if n, shared := r.policy.route(key); shared && !whole.Empty() && !whole.Contains(Prefix(key[:n]).End) {
		return r.Slot(key), true
	}
	return 0, false
}

// SlotSpan is the slots from First to Last, inclusive.
type SlotSpan struct{ First, Last int }

// SlotsIn returns a span that contains the slot of every key in a range, which must not be empty.
func (r *Ring) SlotsIn(keys Range) SlotSpan {
	if slot, shared := r.OneSlot(keys.Key, keys.End); shared {
		return SlotSpan{slot, slot}
	}
	all := SlotSpan{0, r.Slots() - 1}
	if r.regions == nil {
		return all
	}
	span := SlotSpan{First: all.Last}
	for i, in := range r.regions[r.regionAt(keys.Key):] {
		if i > 0 && !keys.Contains(in.from) {
			break
		}
		if in.rule == NoRule {
			return all
		}
		p := &r.placed[in.rule]
		span.First = min(span.First, p.first)
		span.Last = max(span.Last, p.first+len(p.members)*BlockSlots-1)
	}
	return span
}

// isZeros reports whether end is key followed by zero bytes. Only then does
// [key, end) hold finitely many keys.
func isZeros(key, end []byte) bool {
	return bytes.HasPrefix(end, key) && len(bytes.TrimLeft(end[len(key):], "\x00")) == 0
}

func insert(members []int, m int) []int {
	i, found := slices.BinarySearch(members, m)
	if found {
		return members
	}
	return slices.Insert(members, i, m)
}

// FirstKeyOf returns a key below which a member has no keys of a range, if rules give
// the range's beginning to other members. Otherwise it returns nil.
func (r *Ring) FirstKeyOf(member int, keys Range) []byte {
	if r.regions == nil {
		return nil
	}
	var from []byte
	for _, next := range r.regions[r.regionAt(keys.Key)+1:] {
		if !keys.Contains(next.from) || slices.Contains(r.MembersOf(keys.Key, next.from), member) {
			break
		}
		from, keys.Key = next.from, next.from
	}
	return from
}
