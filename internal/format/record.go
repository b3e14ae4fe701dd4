package format

import (
	"encoding/binary"
	"errors"
	"fmt"
	"math"

	"github.com/metaetcd/metaetcd/internal/keyspace"
)

// Reserved is the first byte of every key that metaetcd reserves for itself.
const Reserved = 0x00

// FirstUserKey is the lowest possible user key.
const FirstUserKey = "\x01"

// Keys of the reserved records.
const (
	KeyTopology  = "\x00topology"
	KeyFence     = "\x00fence"
	KeyLock      = "\x00lock"
	KeyCompacted = "\x00compacted"
	KeyManifest  = "\x00manifest" // marks known before the transaction runs

	KeyClock = Unfollowed + "clock"

	// KeySeen holds a copy of some members' witnesses. It is the entry of no lease
	// and no key, because the `check` of earlier releases would report any other new key.
	KeySeen = attachedPrefix + "\x00\x00\x00\x00\x00\x00\x00\x00"

	slotPrefix   = "\x00slot/"
	slotEnd      = "\x00slot0"
	nestedPrefix = "\x00m/"
	nestedEnd    = "\x00m0"
	txnPrefix    = Unfollowed + "txn/"
	txnEnd       = Unfollowed + "txn0"
)

// Unfollowed is the prefix of the records that not every process watches,
// because they are numerous or hold other members' values.
const Unfollowed = "\x00~"

// Followed reports whether key is a reserved record that every process watches.
func Followed(key []byte) bool { return len(key) > 0 && key[0] == Reserved && string(key) < Unfollowed }

// FollowedRange returns the range of the records that every process watches.
func FollowedRange() keyspace.Range { return keyspace.RangeOf([]byte{Reserved}, []byte(Unfollowed)) }

// KeyKind classifies the keys on a member.
type KeyKind uint8

// The kinds of keys. KindUnknown is a reserved key that this version does not
// write.
const (
	KindUser KeyKind = iota
	KindTopology
	KindFence
	KindLock
	KindClock
	KindCompacted
	KindSlot
	KindManifest
	KindNested
	KindLease
	KindAttached
	KindHeld
	KindTxn
	KindImport
	KindMove
	KindAuth
	KindAuthState
	KindSeen
	KindUnknown
)

// KindOf classifies a key.
func KindOf(key []byte) KeyKind {
	if len(key) == 0 || key[0] != Reserved {
		return KindUser
	}
	switch s := string(key); {
	case len(s) == len(slotPrefix)+2 && s[:len(slotPrefix)] == slotPrefix:
		return KindSlot
	case s == KeyManifest:
		return KindManifest
	case len(s) == len(nestedPrefix)+2 && s[:len(nestedPrefix)] == nestedPrefix:
		return KindNested
	case s == KeyClock:
		return KindClock
	case s == KeyFence:
		return KindFence
	case s == KeyLock:
		return KindLock
	case s == KeyCompacted:
		return KindCompacted
	case s == KeyTopology:
		return KindTopology
	case s == KeyImport:
		return KindImport
	case s == KeyMove:
		return KindMove
	case s == KeyAuth:
		return KindAuth
	case s == KeyAuthState:
		return KindAuthState
	case s == KeySeen:
		return KindSeen
	case len(s) > len(attachedPrefix)+8 && s[:len(attachedPrefix)] == attachedPrefix:
		return KindAttached
	case len(s) == len(leasePrefix)+8 && s[:len(leasePrefix)] == leasePrefix:
		return KindLease
	case len(s) > len(heldPrefix)+8 && s[:len(heldPrefix)] == heldPrefix:
		return KindHeld
	case len(s) > len(txnPrefix) && s[:len(txnPrefix)] == txnPrefix:
		return KindTxn
	}
	return KindUnknown
}

// SlotKey returns the key of a slot's clock. slot must be in [0, 65536).
func SlotKey(slot int) []byte {
	return binary.BigEndian.AppendUint16([]byte(slotPrefix), uint16(slot))
}

// SlotOf returns the slot of a key of KindSlot.
func SlotOf(key []byte) int {
	return int(binary.BigEndian.Uint16(key[len(slotPrefix):]))
}

// SlotRange returns the range of all slot clocks.
func SlotRange() (key, end []byte) { return []byte(slotPrefix), []byte(slotEnd) }

// NestedRange returns the range of the manifests that the operations of nested
// batches write.
func NestedRange() (key, end []byte) { return []byte(nestedPrefix), []byte(nestedEnd) }

// ManifestRange returns the range of all manifests of a member.
func ManifestRange() (key, end []byte) { return []byte(nestedPrefix), []byte(KeyManifest + "\x00") }

// NestedKey returns the key of the manifest of the i-th operation of a nested
// batch. i must be in [0, 65536).
func NestedKey(i int) []byte {
	return binary.BigEndian.AppendUint16([]byte(nestedPrefix), uint16(i))
}

// ErrMalformed reports bytes that metaetcd did not write.
var ErrMalformed = errors.New("metaetcd: malformed record")

// Number encodes a stamp, a revision or a slot clock as 8 bytes that sort in
// numeric order.
func Number(n int64) []byte { return binary.BigEndian.AppendUint64(make([]byte, 0, 8), uint64(n)) }

// ParseNumber decodes Number. It ignores trailing bytes, which a locked slot's
// clock has.
func ParseNumber(b []byte) (int64, error) {
	if len(b) < 8 {
		return 0, fmt.Errorf("%w: number of %d bytes", ErrMalformed, len(b))
	}
	n := binary.BigEndian.Uint64(b)
	if n > math.MaxInt64 {
		return math.MaxInt64, nil
	}
	return int64(n), nil
}

// Infinity returns the prefix of a locked slot's clock. It sorts above every
// stamp, and ParseNumber reads it as math.MaxInt64.
func Infinity() []byte { return binary.BigEndian.AppendUint64(make([]byte, 0, 8), math.MaxUint64) }

// Pair encodes an epoch and a number as 16 bytes that sort by epoch, then by
// number. It is the value of the fence and the prefix of the clock record.
func Pair(epoch, n int64) []byte {
	return binary.BigEndian.AppendUint64(appendEpoch(make([]byte, 0, 16), epoch), uint64(n))
}

// ParsePair decodes Pair.
func ParsePair(b []byte) (epoch, n int64, err error) {
	if len(b) != 16 {
		return 0, 0, fmt.Errorf("%w: pair of %d bytes", ErrMalformed, len(b))
	}
	epoch, ok := parseEpoch(b)
	if n = int64(binary.BigEndian.Uint64(b[8:])); !ok || n < 0 {
		return 0, 0, fmt.Errorf("%w: pair of %#x", ErrMalformed, b)
	}
	return epoch, n, nil
}

// ClockRecord is a member's clock record.
type ClockRecord struct {
	Epoch   int64
	Highest int64 // the highest stamp that has reached the member
	// Closed is a revision that the sender of Highest knew to be closed. No
	// stamp at or below it commits in a later member revision.
	Closed int64
}

// Value encodes the record: 24 bytes, ordered by epoch, then by the highest stamp.
func (c ClockRecord) Value() []byte {
	b := appendEpoch(make([]byte, 0, 24), c.Epoch)
	b = binary.BigEndian.AppendUint64(b, uint64(c.Highest))
	return binary.BigEndian.AppendUint64(b, uint64(c.Closed))
}

// ParseClock decodes ClockRecord.Value.
func ParseClock(b []byte) (c ClockRecord, err error) {
	if len(b) != 24 {
		return ClockRecord{}, fmt.Errorf("%w: clock of %d bytes", ErrMalformed, len(b))
	}
	if c.Epoch, c.Highest, err = ParsePair(b[:16]); err != nil {
		return ClockRecord{}, err
	}
	if c.Closed = int64(binary.BigEndian.Uint64(b[16:])); c.Closed < 0 {
		return ClockRecord{}, fmt.Errorf("%w: clock of %#x", ErrMalformed, b)
	}
	return c, nil
}
