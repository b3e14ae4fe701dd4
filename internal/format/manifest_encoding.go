package format

import (
	"encoding/binary"
	"fmt"
	"math"
)

// ManifestVersion is the version of the encoding and the first byte of every
// manifest.
const ManifestVersion = 1

// A mark begins with a byte that holds its kind. If the mark is not a part and
// names exactly one uncut key, the name is inline: the upper bits of that byte
// hold its touch. The byte is followed by:
//
//   - the stamp, as a delta from the previous mark's;
//   - for a part, the number of members, each member's number and part count,
//     and the part's index;
//   - unless the name is inline, the number of names;
//   - the names.
//
// Each name consists of:
//
//   - unless it is inline, its touch and the flags below;
//   - for a part, the operation's index, as a delta from the previous name's;
//   - the length of the prefix shared with the previous key, the length of the
//     suffix, and the suffix;
//   - for a range, the same for its end;
//   - for a cut key, its slot and its hash.
//
// All numbers except the hash are varints.
const (
	touchShift = 4 // the kind takes the lower bits
	ranged     = 1 << 3
	cut        = 1 << 4
)

// maxParts limits the parts of a transaction. Most have one per member.
const maxParts = 1 << 16

// EncodeManifest encodes entries.
func EncodeManifest(entries ...Mark) []byte {
	n := 1
	for i := range entries {
		n += 8
		for j := range entries[i].Names {
			n += 8 + len(entries[i].Names[j].Key) + len(entries[i].Names[j].End)
		}
	}
	e := encoder{b: append(make([]byte, 0, n), ManifestVersion)}
	for i := range entries {
		e.entry(&entries[i])
	}
	return e.b
}

type encoder struct {
	b     []byte
	stamp int64
	key   []byte
}

func (e *encoder) entry(x *Mark) {
	inline := len(x.Names) == 1 && x.Kind != MarkPart && len(x.Names[0].End) == 0 && !x.Names[0].Cut
	head := byte(x.Kind)
	if inline {
		head |= byte(x.Names[0].Touch) << touchShift
	}
	e.b = append(e.b, head)
	e.b = binary.AppendVarint(e.b, x.Stamp-e.stamp)
	e.stamp = x.Stamp
	if x.Kind == MarkPart {
		e.number(len(x.Part.Counts))
		for _, s := range x.Part.Counts {
			e.number(s.Member)
			e.number(s.Parts)
		}
		e.number(x.Part.Index)
	}
	if inline {
		e.text(x.Names[0].Key)
		return
	}
	e.number(len(x.Names))
	op := 0
	for i := range x.Names {
		e.name(&x.Names[i], x.Kind == MarkPart, &op)
	}
}

func (e *encoder) name(n *Name, part bool, op *int) {
	head := byte(n.Touch)
	if len(n.End) > 0 {
		head |= ranged
	}
	if n.Cut {
		head |= cut
	}
	e.b = append(e.b, head)
	if part {
		e.number(n.Op - *op)
		*op = n.Op
	}
	e.text(n.Key)
	if len(n.End) > 0 {
		e.text(n.End)
	}
	if n.Cut {
		e.number(n.Slot)
		e.b = binary.BigEndian.AppendUint64(e.b, n.Hash)
	}
}

func (e *encoder) number(n int) { e.b = binary.AppendUvarint(e.b, uint64(n)) }

// text encodes a key, prefix-compressed against the previous one.
func (e *encoder) text(key []byte) {
	n := 0
	for n < len(key) && n < len(e.key) && key[n] == e.key[n] {
		n++
	}
	e.number(n)
	e.number(len(key) - n)
	e.b = append(e.b, key[n:]...)
	e.key = key
}

// ManifestDecoder decodes the manifests of one member revision. Its results are
// valid until the next Reset.
type ManifestDecoder struct {
	Entries []Mark // the marks decoded since Reset, in order

	names  []Name
	counts []PartCount
	text   []byte
}

// Reset discards the decoded marks and reuses their memory.
func (d *ManifestDecoder) Reset() {
	d.Entries, d.names, d.counts, d.text = d.Entries[:0], d.names[:0], d.counts[:0], d.text[:0]
}

// Detach is like Reset, but the decoded keys stay valid. It allocates a new
// buffer of the same size for later keys.
func (d *ManifestDecoder) Detach() {
	clear(d.names)
	d.text = make([]byte, 0, len(d.text))
	d.Reset()
}

// Decode appends the marks of one manifest to Entries. It can fail with
// ErrMalformed.
func (d *ManifestDecoder) Decode(b []byte) error {
	if len(b) == 0 || b[0] != ManifestVersion {
		return fmt.Errorf("%w: manifest of %d bytes has an unknown version", ErrMalformed, len(b))
	}
	r := reader{b: b[1:], d: d}
	for len(r.b) > 0 && !r.bad {
		x := r.entry()
		if !r.bad {
			d.Entries = append(d.Entries, x)
		}
	}
	if r.bad {
		return fmt.Errorf("%w: manifest of %d bytes is invalid %d bytes before its end", ErrMalformed, len(b), len(r.b))
	}
	return nil
}

// DecodeManifest decodes one manifest.
func DecodeManifest(b []byte) ([]Mark, error) {
	var d ManifestDecoder
	err := d.Decode(b)
	return d.Entries, err
}

// reader reads what encoder writes.
type reader struct {
	b     []byte
	d     *ManifestDecoder
	stamp int64
	key   []byte
	bad   bool
}

func (r *reader) fail() { r.bad = true }

func (r *reader) entry() (x Mark) {
	head := r.byte()
	x.Kind = MarkKind(head & (1<<touchShift - 1))
	touch := Touch(head >> touchShift)
	diff, n := binary.Varint(r.b)
	if n <= 0 || n > 1 && r.b[n-1] == 0 || x.Kind < MarkCommitted || x.Kind > MarkAbandoned || touch > TouchRead {
		r.fail()
		return x
	}
	r.b = r.b[n:]
	x.Stamp = r.stamp + diff
	r.stamp = x.Stamp
	if x.Stamp <= 0 || x.Stamp >= StampLimit {
		r.fail()
		return x
	}
	if x.Kind == MarkPart {
		x.Part = r.part()
	}
	start := len(r.d.names)
	if touch != 0 {
		r.d.names = append(r.d.names, Name{Touch: touch, Key: r.text()})
		if x.Kind == MarkPart {
			r.fail()
		}
	} else {
		op, last := 0, r.number(len(r.b))
		for i := 0; i < last && !r.bad; i++ {
			r.d.names = append(r.d.names, r.name(x.Kind == MarkPart, &op))
		}
		if last == 1 && x.Kind != MarkPart && !r.bad {
			if only := &r.d.names[start]; len(only.End) == 0 && !only.Cut {
				r.fail() // such a name must be inline
			}
		}
	}
	if len(r.d.names) > start {
		x.Names = r.d.names[start:len(r.d.names):len(r.d.names)]
	}
	return x
}

func (r *reader) part() (p Part) {
	start, of := len(r.d.counts), 0
	for n := r.number(len(r.b)); n > 0 && !r.bad; n-- {
		s := PartCount{r.number(MaxMembers), r.number(maxParts)}
		if of += s.Parts; s.Member == 0 || s.Parts == 0 || of > maxParts {
			r.fail()
		}
		r.d.counts = append(r.d.counts, s)
	}
	p.Counts = r.d.counts[start:len(r.d.counts):len(r.d.counts)]
	if p.Index = r.number(maxParts); p.Index >= of {
		r.fail()
	}
	return p
}

func (r *reader) name(part bool, op *int) (n Name) {
	head := r.byte()
	n.Touch = Touch(head & (ranged - 1))
	if n.Touch < TouchPut || n.Touch > TouchRead || head >= cut<<1 || head&ranged != 0 && head&cut != 0 {
		r.fail()
		return n
	}
	if part {
		*op += r.number(math.MaxInt32)
		if n.Op = *op; n.Op > math.MaxInt32 {
			r.fail()
		}
	}
	n.Key = r.text()
	if head&ranged != 0 {
		if n.End = r.text(); len(n.End) == 0 {
			r.fail()
		}
	}
	if head&cut != 0 {
		n.Cut, n.Slot = true, r.number(math.MaxUint16)
		if len(r.b) < 8 {
			r.fail()
			return n
		}
		n.Hash, r.b = binary.BigEndian.Uint64(r.b), r.b[8:]
	}
	return n
}

func (r *reader) byte() (b byte) {
	if len(r.b) == 0 {
		r.fail()
		return 0
	}
	b, r.b = r.b[0], r.b[1:]
	return b
}

// number reads a number that must not exceed limit.
func (r *reader) number(limit int) int {
	n, w := binary.Uvarint(r.b)
	if w <= 0 || n > uint64(limit) || w > 1 && r.b[w-1] == 0 {
		r.fail()
		return 0
	}
	r.b = r.b[w:]
	return int(n)
}

// text reads a key into memory that the decoder owns.
func (r *reader) text() []byte {
	n := r.number(len(r.key))
	more := r.number(len(r.b))
	if r.bad || more > len(r.b) || more > 0 && n < len(r.key) && r.key[n] == r.b[0] {
		r.fail()
		return nil
	}
	start := len(r.d.text)
	r.d.text = append(append(r.d.text, r.key[:n]...), r.b[:more]...)
	r.b = r.b[more:]
	r.key = r.d.text[start:len(r.d.text):len(r.d.text)]
	return r.key
}
