package format

import (
	"encoding/binary"
	"fmt"

	"go.etcd.io/etcd/api/v3/mvccpb"
)

// Header precedes a user's value on a member. It holds the metadata that the
// member's own cannot express, because member revisions differ from the user's.
type Header struct {
	Stamp       int64 // the user's ModRevision
	Create      int64 // the user's CreateRevision; Create <= Stamp
	VersionBase int64 // added to the member's version; 0 unless imported
	Lease       int64 // the user's lease, or 0
}

// StampLimit is above every stamp. It keeps a value that begins with text from
// being mistaken for one with a header.
const StampLimit = 1 << 61

// MaxHeaderSize is the maximum size of an encoded header.
const MaxHeaderSize = 8 + 3*binary.MaxVarintLen64

// Append appends the encoding of h to dst.
func (h Header) Append(dst []byte) []byte {
	dst = binary.BigEndian.AppendUint64(dst, uint64(h.Stamp))
	dst = binary.AppendUvarint(dst, uint64(h.Stamp-h.Create))
	dst = binary.AppendUvarint(dst, uint64(h.VersionBase))
	return binary.AppendUvarint(dst, uint64(h.Lease))
}

// Value encodes a stored value: the header, then the user's bytes.
func (h Header) Value(user []byte) []byte {
	var buf [MaxHeaderSize]byte
	head := h.Append(buf[:0])
	stored := make([]byte, 0, len(head)+len(user))
	return append(append(stored, head...), user...)
}

// ParseHeader splits a stored value. The user's bytes alias stored.
func ParseHeader(stored []byte) (h Header, user []byte, err error) {
	if len(stored) < 11 {
		return Header{}, nil, fmt.Errorf("%w: value of %d bytes has no header", ErrMalformed, len(stored))
	}
	h.Stamp = int64(binary.BigEndian.Uint64(stored))
	rest := stored[8:]
	var f [3]uint64
	for i := range f {
		n, w := binary.Uvarint(rest)
		if w <= 0 {
			return Header{}, nil, fmt.Errorf("%w: value header is cut short or overlong", ErrMalformed)
		}
		f[i], rest = n, rest[w:]
	}
	h.Create, h.VersionBase, h.Lease = h.Stamp-int64(f[0]), int64(f[1]), int64(f[2])
	if h.Stamp <= 0 || h.Stamp >= StampLimit || f[0] >= uint64(h.Stamp) || h.VersionBase < 0 {
		return Header{}, nil, fmt.Errorf("%w: value header with stamp %d, create stamp %d",
			ErrMalformed, h.Stamp, h.Create)
	}
	return h, rest, nil
}

// ToUser converts a member's pair to the user's view in place: stamps become
// revisions, and the header is removed. The value still aliases the stored
// bytes.
func ToUser(kv *mvccpb.KeyValue) error {
	h, user, err := ParseHeader(kv.Value)
	if err != nil {
		return fmt.Errorf("key %q: %w", kv.Key, err)
	}
	if len(user) == 0 {
		user = nil
	}
	kv.ModRevision, kv.CreateRevision, kv.Version, kv.Lease, kv.Value = h.Stamp, h.Create, kv.Version+h.VersionBase, h.Lease, user
	return nil
}
