package format

import (
	"bytes"
	"encoding/binary"
	"fmt"

	"github.com/metaetcd/metaetcd/internal/keyspace"
)

const (
	leasePrefix    = "\x00lease/"
	attachedPrefix = Unfollowed + "attached/"
	heldPrefix     = Unfollowed + "held/"
)

// LeaseRecord is a lease's record on a member. A put that attaches a key
// compares the record byte for byte, so it cannot attach to a lease that is
// dead, deleted, or a different grant of the same ID.
type LeaseRecord struct {
	// Grant distinguishes grants of the same ID. It is also the ID of the etcd
	// lease that acts as the timer on the coordinator.
	Grant int64
	TTL   int64 // in seconds, as granted
	Dead  bool  // no more keys can be attached; existing ones are being deleted

	// Imported is set if another etcd granted the lease. At first, such a lease
	// may expire before its timer does.
	Imported bool
}

// Encode encodes r. Equal records have equal bytes.
func (r LeaseRecord) Encode() []byte {
	b := make([]byte, 0, 17)
	b = binary.BigEndian.AppendUint64(b, uint64(r.Grant))
	b = binary.BigEndian.AppendUint64(b, uint64(r.TTL))
	var flags byte
	if r.Dead {
		flags |= flagDead
	}
	if r.Imported {
		flags |= flagImported
	}
	return append(b, flags)
}

const (
	flagDead byte = 1 << iota
	flagImported
)

// ParseLease decodes Encode.
func ParseLease(b []byte) (LeaseRecord, error) {
	if len(b) != 17 || b[16] > flagDead|flagImported {
		return LeaseRecord{}, fmt.Errorf("%w: lease record of %#x", ErrMalformed, b)
	}
	return LeaseRecord{
		Grant: int64(binary.BigEndian.Uint64(b)), TTL: int64(binary.BigEndian.Uint64(b[8:])),
		Dead: b[16]&flagDead != 0, Imported: b[16]&flagImported != 0,
	}, nil
}

// LeaseKey returns the key of a lease's record.
func LeaseKey(id int64) []byte { return leaseScopedKey(leasePrefix, id) }

// LeaseOf returns the lease of a key of KindLease, KindAttached or KindHeld.
func LeaseOf(key []byte) int64 {
	_, rest, _ := bytes.Cut(key, []byte{'/'})
	return int64(binary.BigEndian.Uint64(rest))
}

// LeaseRange returns the range of all lease records.
func LeaseRange() (key, end []byte) { return prefixRange([]byte(leasePrefix)) }

// AttachedKey returns the key of the entry that lists key under a lease. The
// entry is written and deleted in the same member transaction as the key,
// except that range deletes leave it behind. Entries therefore only list
// candidates, and the key's header decides whether it is attached.
func AttachedKey(id int64, key []byte) []byte {
	return append(leaseScopedKey(attachedPrefix, id), key...)
}

// AttachedTo returns the user key that an entry refers to.
func AttachedTo(entry []byte) []byte { return entry[len(attachedPrefix)+8:] }

// AttachedRange returns the range of a lease's entries.
func AttachedRange(id int64) (key, end []byte) {
	return prefixRange(leaseScopedKey(attachedPrefix, id))
}

// AllAttachedRange returns the range of the entries of all leases.
func AllAttachedRange() (key, end []byte) {
	return []byte(KeySeen + "\x00"), keyspace.PrefixEnd([]byte(attachedPrefix))
}

// HeldKey returns the key of a lease hold. A prepared transaction that may
// still be decided holds each lease to which it will attach keys. The lease
// cannot die until the hold is deleted.
func HeldKey(id int64, txn []byte) []byte { return append(leaseScopedKey(heldPrefix, id), txn...) }

// HeldRange returns the range of the holds on a lease.
func HeldRange(id int64) (key, end []byte) {
	return prefixRange(leaseScopedKey(heldPrefix, id))
}

// AllHeldRange returns the range of the holds on all leases.
func AllHeldRange() (key, end []byte) { return prefixRange([]byte(heldPrefix)) }

// HeldBy returns the transaction ID in a key of KindHeld.
func HeldBy(key []byte) []byte { return key[len(heldPrefix)+8:] }

func leaseScopedKey(prefix string, id int64) []byte {
	return binary.BigEndian.AppendUint64([]byte(prefix), uint64(id))
}

func prefixRange(prefix []byte) (key, end []byte) { return prefix, keyspace.PrefixEnd(prefix) }
