package format

import (
	"bytes"
	"crypto/rand"
	"encoding/binary"
	"fmt"
	"math"
	"time"
)

// TxnID uniquely identifies a cross-member transaction.
type TxnID [16]byte

// NewTxnID returns a new random ID.
func NewTxnID() (id TxnID) {
	_, _ = rand.Read(id[:]) // never fails
	return id
}

// WithAge returns the ID with its first 32 bits replaced by the time at which its
// transaction began, in milliseconds.
func (id TxnID) WithAge(began time.Time) TxnID {
	binary.BigEndian.PutUint32(id[:], uint32(began.UnixMilli()))
	return id
}

// Older reports whether id's transaction began before other's, by the writers' clocks and
// modulo 2^32 ms. The random bits break a tie. An ID of releases up to 0.9 is entirely random,
// and so counts as older half of the time.
func (id TxnID) Older(other TxnID) bool {
	if ahead := int32(binary.BigEndian.Uint32(id[:]) - binary.BigEndian.Uint32(other[:])); ahead != 0 {
		return ahead < 0
	}
	return bytes.Compare(id[:], other[:]) < 0
}

// TxnKey returns the key of a transaction's decision on its primary.
func TxnKey(id TxnID) []byte { return append([]byte(txnPrefix), id[:]...) }

// TxnRange returns the range of all decisions on a member.
func TxnRange() (key, end []byte) { return []byte(txnPrefix), []byte(txnEnd) }

// TxnOf returns the transaction ID in a key of KindTxn.
func TxnOf(key []byte) (id TxnID, err error) {
	if len(key) != len(txnPrefix)+len(id) {
		return id, fmt.Errorf("%w: decision %q", ErrMalformed, key)
	}
	copy(id[:], key[len(txnPrefix):])
	return id, nil
}

// Holder identifies the transaction that holds a lock. A slot's lock replaces
// the slot's clock, and a member's lock is stored at KeyLock. Read as a slot
// clock, a lock is infinite, so the slot guard of every other write fails.
type Holder struct {
	ID      TxnID
	Primary int // number of the member that keeps the decision; see Occupies
	// TTL is the minimum time that other processes wait before they abort the
	// transaction. It is stored in milliseconds, up to about a minute.
	TTL   time.Duration
	Round int // number of its parts already applied on the member
}

// holderSize is the encoded size of a holder in round 0. Later rounds append
// two bytes.
const holderSize = 8 + len(TxnID{}) + 2 + 2

// Occupies reports whether the lock has no primary. Such a lock was left by a
// process of release 0.2, and belongs to that process rather than to one transaction.
func (h Holder) Occupies() bool { return h.Primary == 0 }

// At returns the holder after round parts have been applied on the member.
func (h Holder) At(round int) Holder {
	h.Round = round
	return h
}

// Value encodes the holder.
func (h Holder) Value() []byte {
	b := append(make([]byte, 0, holderSize+2), Infinity()...)
	b = append(b, h.ID[:]...)
	b = binary.BigEndian.AppendUint16(b, uint16(h.Primary))
	b = binary.BigEndian.AppendUint16(b, uint16(min(h.TTL.Milliseconds(), math.MaxUint16)))
	if h.Round > 0 {
		b = binary.BigEndian.AppendUint16(b, uint16(h.Round))
	}
	return b
}

// ParseHolder decodes a slot's clock or the member's lock record. held is false
// if it is not locked.
func ParseHolder(b []byte) (h Holder, held bool, err error) {
	if len(b) < 8 || binary.BigEndian.Uint64(b) != math.MaxUint64 {
		return Holder{}, false, nil
	}
	if len(b) != holderSize && len(b) != holderSize+2 {
		return Holder{}, false, fmt.Errorf("%w: lock of %d bytes", ErrMalformed, len(b))
	}
	copy(h.ID[:], b[8:])
	b = b[8+len(h.ID):]
	if rest := b[4:]; len(rest) > 0 {
		if h.Round = int(binary.BigEndian.Uint16(rest)); h.Round == 0 {
			return Holder{}, false, fmt.Errorf("%w: lock with an explicit round 0", ErrMalformed)
		}
	}
	h.Primary = int(binary.BigEndian.Uint16(b))
	h.TTL = time.Duration(binary.BigEndian.Uint16(b[2:])) * time.Millisecond
	return h, true, nil
}

// Decision is the commit record of a cross-member transaction. It is written on
// the primary together with the primary's first part, and holds the remaining
// parts. Each member applies its own parts in this order.
//
// If Aborted is set, it is an abort record instead, and the transaction can
// never be decided.
type Decision struct {
	Stamp int64
	Parts []DecidedPart
	With  []Decided // decided by the same request, without records of their own

	Aborted bool
	Epoch   int64 // if Aborted, the latest epoch in which a decision may be sent
}

// Decided is one transaction that a Decision commits.
type Decided struct {
	ID    TxnID
	Stamp int64
	Parts []DecidedPart
}

// All returns every transaction that d commits. id is the ID in the record's
// key.
func (d Decision) All(id TxnID) []Decided {
	return append([]Decided{{id, d.Stamp, d.Parts}}, d.With...)
}

// DecidedPart is a part that is ready to send: an encoded
// etcdserverpb.TxnRequest that takes effect once, however often it is sent.
type DecidedPart struct {
	Member int // member number
	Txn    []byte
}

// Value encodes the decision.
func (d Decision) Value() []byte {
	if d.Aborted {
		return append(Number(0), Number(d.Epoch)...)
	}
	n := 0
	for _, t := range d.All(TxnID{}) {
		n += 1 + len(t.ID) + 8
		for _, p := range t.Parts {
			n += 2*binary.MaxVarintLen32 + len(p.Txn)
		}
	}
	b := appendDecided(make([]byte, 0, n), d.Stamp, d.Parts)
	for _, t := range d.With {
		b = append(append(b, 0), t.ID[:]...) // 0 is not a valid member number
		b = appendDecided(b, t.Stamp, t.Parts)
	}
	return b
}

func appendDecided(b []byte, stamp int64, parts []DecidedPart) []byte {
	b = append(b, Number(stamp)...)
	for _, p := range parts {
		b = binary.AppendUvarint(b, uint64(p.Member))
		b = binary.AppendUvarint(b, uint64(len(p.Txn)))
		b = append(b, p.Txn...)
	}
	return b
}

// ParseDecision decodes a decision. The parts alias b.
func ParseDecision(b []byte) (d Decision, err error) {
	if len(b) == 16 && binary.BigEndian.Uint64(b) == 0 {
		d.Aborted = true
		d.Epoch, err = ParseNumber(b[8:])
		return d, err
	}
	rest := bytes.NewBuffer(b)
	if d.Stamp, d.Parts, err = parseDecided(rest); err != nil {
		return d, err
	}
	for rest.Len() > 0 {
		var t Decided
		if copy(t.ID[:], rest.Next(len(t.ID))) < len(t.ID) {
			return d, errTruncatedDecision
		}
		if t.Stamp, t.Parts, err = parseDecided(rest); err != nil {
			return d, err
		}
		d.With = append(d.With, t)
	}
	return d, nil
}

var errTruncatedDecision = fmt.Errorf("%w: decision is cut short", ErrMalformed)

// parseDecided reads one transaction, and the separator before the next.
func parseDecided(b *bytes.Buffer) (stamp int64, parts []DecidedPart, err error) {
	if stamp, err = ParseNumber(b.Next(8)); err != nil {
		return 0, nil, err
	}
	if stamp <= 0 || stamp == math.MaxInt64 {
		return 0, nil, fmt.Errorf("%w: decision with stamp %d", ErrMalformed, stamp)
	}
	for b.Len() > 0 {
		member, err := binary.ReadUvarint(b)
		switch {
		case err != nil || member > MaxMembers || member == 0 && b.Len() == 0:
			return 0, nil, errTruncatedDecision
		case member == 0:
			return stamp, parts, nil
		}
		size, err := binary.ReadUvarint(b)
		if err != nil || size > uint64(b.Len()) {
			return 0, nil, errTruncatedDecision
		}
		parts = append(parts, DecidedPart{Member: int(member), Txn: b.Next(int(size))})
	}
	return stamp, parts, nil
}
