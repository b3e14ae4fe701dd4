package format

import (
	"bytes"
	"crypto/rand"
	"encoding/binary"
	"fmt"
	"math"
	"time"
)

// TxnID names a transaction across members; no two have the same.
type TxnID [16]byte

// NewTxnID returns a new random name.
func NewTxnID() (id TxnID) {
	_, _ = rand.Read(id[:]) // never fails
	return id
}

// TxnKey names the decision of a transaction, on its primary.
func TxnKey(id TxnID) []byte { return append([]byte(txnPrefix), id[:]...) }

// TxnRange is the range that holds all decisions of a member.
func TxnRange() (key, end []byte) { return []byte(txnPrefix), []byte(txnEnd) }

// TxnOf returns the transaction whose decision a key of kind Txn names.
func TxnOf(key []byte) (id TxnID, err error) {
	if len(key) != len(txnPrefix)+len(id) {
		return id, fmt.Errorf("%w: decision %q", ErrMalformed, key)
	}
	copy(id[:], key[len(txnPrefix):])
	return id, nil
}

// Holder is the transaction that has locked a slot, in the place of the slot's clock, or a whole member, in the record
// `lock`. As a slot clock it is infinite, so that the guard of every other write on the slot fails by itself.
//
// A process that occupies the members locks them as a whole for all its transactions to come. Its lock has no primary.
type Holder struct {
	ID       TxnID
	Primary  int           // number of the member that the decision is on; 0: the member is occupied
	Patience time.Duration // how long its writer should be let alone at least; in milliseconds, up to a minute
	Round    int           // how many of its parts have landed on the member
}

// holderSize is that of a holder in round 0; a later round comes behind.
const holderSize = 8 + len(TxnID{}) + 2 + 2

// Occupies reports whether the lock is that of a process, for all its transactions, and not one transaction's.
func (h Holder) Occupies() bool { return h.Primary == 0 }

// At returns the holder when so many parts have landed on the member.
func (h Holder) At(round int) Holder {
	h.Round = round
	return h
}

// Value encodes the holder.
func (h Holder) Value() []byte {
	b := append(make([]byte, 0, holderSize+2), Infinity()...)
	b = append(b, h.ID[:]...)
	b = binary.BigEndian.AppendUint16(b, uint16(h.Primary))
	b = binary.BigEndian.AppendUint16(b, uint16(min(h.Patience.Milliseconds(), math.MaxUint16)))
	if h.Round > 0 {
		b = binary.BigEndian.AppendUint16(b, uint16(h.Round))
	}
	return b
}

// ParseHolder decodes a slot's clock or the record `lock`; held is false if nobody has locked it.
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
			return Holder{}, false, fmt.Errorf("%w: lock that tells its first round", ErrMalformed)
		}
	}
	h.Primary = int(binary.BigEndian.Uint16(b))
	h.Patience = time.Duration(binary.BigEndian.Uint16(b[2:])) * time.Millisecond
	return h, true, nil
}

// Decision is what makes a transaction across members sure to happen: it lands on the primary, with the primary's own
// first part, and holds those that members still have to take; each member takes its own in this order.
//
// In its place may be the note that somebody has given the transaction up: then it never will be decided.
type Decision struct {
	Stamp int64
	Parts []DecidedPart
	With  []Decided // by the same request: they have no records of their own

	GivenUp bool
	Epoch   int64 // given up: what decides the transaction is of this epoch or an older one
}

// Decided is a transaction that a record decides.
type Decided struct {
	ID    TxnID
	Stamp int64
	Parts []DecidedPart
}

// All are the transactions that the decision in the record of id is about.
func (d Decision) All(id TxnID) []Decided {
	return append([]Decided{{id, d.Stamp, d.Parts}}, d.With...)
}

// DecidedPart is a part as it is to be sent: an etcdserverpb.TxnRequest that takes effect once, however often it is sent.
type DecidedPart struct {
	Member int // its number
	Txn    []byte
}

// Value encodes the decision.
func (d Decision) Value() []byte {
	if d.GivenUp {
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
		b = append(append(b, 0), t.ID[:]...) // 0 is no member's number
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
		d.GivenUp = true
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
			return d, errCut
		}
		if t.Stamp, t.Parts, err = parseDecided(rest); err != nil {
			return d, err
		}
		d.With = append(d.With, t)
	}
	return d, nil
}

var errCut = fmt.Errorf("%w: decision is cut short", ErrMalformed)

// parseDecided reads a transaction, and what announces another one.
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
			return 0, nil, errCut
		case member == 0:
			return stamp, parts, nil
		}
		size, err := binary.ReadUvarint(b)
		if err != nil || size > uint64(b.Len()) {
			return 0, nil, errCut
		}
		parts = append(parts, DecidedPart{Member: int(member), Txn: b.Next(int(size))})
	}
	return stamp, parts, nil
}
