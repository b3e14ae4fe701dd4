package keyspace

import (
	"encoding/binary"
	"errors"
	"fmt"
	"regexp"
	"slices"
	"unicode/utf8"

	"github.com/cespare/xxhash/v2"
)

// MaxSlots is the maximum number of slots. A slot's key on a member has two
// bytes for its number.
const MaxSlots = 1 << 16

// Ring maps keys to slots and slots to members. Its methods identify a member
// by its index in Names, whereas stored data uses the member's number. A Ring
// is immutable and safe for concurrent use. The caller owns the slices that its
// methods return.
type Ring struct {
	names   []string // sorted
	numbers []int    // member numbers, parallel to names
	policy  Policy   // canonical
	owner   []int    // slot -> member
	hashed  int      // the slots below this are for keys that no rule covers
	holders []int    // the members that own such a slot, ascending

	rules     []Rule       // canonical
	placed    []placedRule // parallel to rules
	regions   []region     // nil without rules
	separator byte         // of the rules
}

// NewRing assigns slots to the named members. The names may be in any order.
// They must be unique, non-empty and valid UTF-8, because topology records are
// JSON. slots should far exceed the number of members, so that every member
// owns some. Members are numbered from 1 in name order, as in a new meta
// cluster; see Numbered.
func NewRing(names []string, slots int, p Policy) (*Ring, error) {
	if err := checkNames(names); err != nil {
		return nil, err
	}
	if slots < 1 || slots > MaxSlots {
		return nil, fmt.Errorf("metaetcd: %d slots, want 1 to %d", slots, MaxSlots)
	}
	if p.Segments < 0 {
		return nil, fmt.Errorf("metaetcd: sharding by %d segments", p.Segments)
	}
	r := &Ring{
		names:  slices.Sorted(slices.Values(names)),
		policy: p.canonical(),
		owner:  make([]int, slots),
		hashed: slots,
	}
	for i := range r.names {
		r.numbers = append(r.numbers, i+1)
	}
	owns := make([]bool, len(names))
	for slot := range r.owner {
		r.owner[slot] = heaviest(slot, r.names)
		owns[r.owner[slot]] = true
	}
	for member, ok := range owns {
		if ok {
			r.holders = append(r.holders, member)
		}
	}
	return r, nil
}

var plainName = regexp.MustCompile(`^\w[\w.-]*$`)

// IsPlainName reports whether a member's name needs no quotes in a message, a command line
// or a path. New members need such a name. A ring accepts any name that was recorded.
func IsPlainName(name string) bool { return plainName.MatchString(name) }

func checkNames(names []string) error {
	if len(names) == 0 {
		return errors.New("metaetcd: no members")
	}
	seen := make(map[string]bool, len(names))
	for _, name := range names {
		switch {
		case name == "":
			return errors.New("metaetcd: a member without a name")
		case !utf8.ValidString(name):
			return fmt.Errorf("metaetcd: member name %q is not valid UTF-8", name)
		case seen[name]:
			return fmt.Errorf("metaetcd: two members with the name %q", name)
		}
		seen[name] = true
	}
	return nil
}

// heaviest returns the owner of a slot by rendezvous hashing: each pair of slot
// and name has a weight, and the heaviest name wins. Ties go to the lower name.
func heaviest(slot int, names []string) int {
	var best int
	var maxWeight uint64
	for i, name := range names {
		if w := weight(slot, name); i == 0 || w > maxWeight {
			best, maxWeight = i, w
		}
	}
	return best
}

func weight(slot int, name string) uint64 {
	return xxhash.Sum64(append(binary.BigEndian.AppendUint32(nil, uint32(slot)), name...))
}

// Numbered returns a copy of the ring with the given member numbers, in name
// order.
func (r *Ring) Numbered(numbers []int) *Ring {
	x := *r
	x.numbers = slices.Clone(numbers)
	return &x
}

// Number returns the number of a member.
func (r *Ring) Number(member int) int { return r.numbers[member] }

// Numbers returns the numbers of members.
func (r *Ring) Numbers(members ...int) []int {
	out := make([]int, len(members))
	for i, m := range members {
		out[i] = r.numbers[m]
	}
	return out
}

// Member returns the index of the member with the given number, or an error if
// there is none.
func (r *Ring) Member(number int) (int, error) {
	if i := slices.Index(r.numbers, number); i >= 0 {
		return i, nil
	}
	return 0, fmt.Errorf("metaetcd: no member has the number %d, the members have %v", number, r.numbers)
}

// Names returns the members' names, sorted.
func (r *Ring) Names() []string { return slices.Clone(r.names) }

// Policy returns the policy in canonical form, in which equivalent policies are
// equal.
func (r *Ring) Policy() Policy { return r.policy }

// Slots returns the number of slots, including the slots that rules add.
func (r *Ring) Slots() int { return len(r.owner) }

// Slot returns the slot of a key.
func (r *Ring) Slot(key []byte) int {
	if r.regions != nil {
		if in := r.regions[r.regionAt(key)]; in.rule != NoRule {
			return r.ruledSlot(in, key)
		}
	}
	return r.hashedSlot(key)
}

// hashedSlot returns the slot that a key has if no rule covers it.
func (r *Ring) hashedSlot(key []byte) int { return int(r.policy.hash(key) % uint64(r.hashed)) }

// Owner returns the member that owns a slot.
func (r *Ring) Owner(slot int) int { return r.owner[slot] }

// MemberOf returns the member that holds a key.
func (r *Ring) MemberOf(key []byte) int { return r.owner[r.Slot(key)] }

// SlotsOf returns the slots that a member owns, ascending.
func (r *Ring) SlotsOf(member int) []int {
	var slots []int
	for slot, m := range r.owner {
		if m == member {
			slots = append(slots, slot)
		}
	}
	return slots
}
