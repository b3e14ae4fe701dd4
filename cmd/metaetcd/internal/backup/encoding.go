package backup

import (
	"bufio"
	"bytes"
	"context"
	"crypto/sha256"
	"encoding/binary"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"slices"
	"sync"
	"time"

	"github.com/klauspost/compress/zstd"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"google.golang.org/protobuf/proto"

	"github.com/metaetcd/metaetcd/cmd/metaetcd/internal/backup/store"
)

// formatVersion is the version of the stored format.
const formatVersion = 1

// A segment or a snapshot is a zstd stream of records. A record is its kind, the
// length of its payload as a varint, and the payload. Numbers in payloads take 8
// bytes, big-endian.
type recordKind byte

const (
	recordHeader     recordKind = 1 + iota // a header, in JSON; always the first
	recordTime                             // Unix milliseconds at which the next records were received
	recordPut                              // an mvccpb.KeyValue
	recordDelete                           // an mvccpb.KeyValue with the key and the mod revision
	recordLease                            // the ID and the granted TTL of a live lease
	recordLeaseEnded                       // its ID
	recordLiveLeases                       // the IDs of all leases that have not ended
	recordUsers                            // the generation, and an encoded authstate.State
)

// maxRecordBytes limits a record's payload, and with it the memory of a reader.
// etcd recommends requests of at most 10 MiB.
const maxRecordBytes = 64 << 20

// checkSize fails for a pair that no reader would accept.
func checkSize(kv *mvccpb.KeyValue) error {
	if proto.Size(kv) > maxRecordBytes {
		return fmt.Errorf("the key %.200q and its value exceed the backup's limit of %d MiB", kv.Key, maxRecordBytes>>20)
	}
	return nil
}

// header repeats a file's name, so that the checksum covers it.
type header struct {
	Format   int       `json:"format"`
	Chain    string    `json:"chain"`
	Kind     string    `json:"kind"`
	Parent   string    `json:"parent,omitempty"` // its name
	From     int64     `json:"from"`
	Revision int64     `json:"revision"`
	Time     time.Time `json:"time"`

	Absent Absent `json:"absent,omitempty"` // only in a snapshot of a partial backup
}

// file returns the file that has this header and checksum.
func (h header) file(sum []byte) *file {
	f := &file{
		position: position{h.Revision, h.Time},
		chain:    h.Chain,
		kind:     h.Kind,
		from:     h.From,
		parent:   noParent,
		absent:   h.Absent,
		sum:      checksum(binary.BigEndian.Uint64(sum)),
	}
	if parent := parseFile(h.Chain, h.Parent); parent != nil {
		f.parent = parent.sum
	}
	return f
}

// child returns the header of a file that follows the segment f.
func (f *file) child(kind string, at position) header {
	return header{
		Format:   formatVersion,
		Chain:    f.chain,
		Kind:     kind,
		Parent:   f.base(),
		From:     f.revision,
		Revision: at.revision,
		Time:     at.time,
	}
}

// records is a sequence of encoded records.
type records []byte

func (r *records) add(kind recordKind, payload []byte) {
	*r = append(binary.AppendUvarint(append(*r, byte(kind)), uint64(len(payload))), payload...)
}

func (r *records) addNumbers(kind recordKind, numbers ...int64) { r.add(kind, packed(numbers...)) }

func (r *records) addPair(kind recordKind, kv *mvccpb.KeyValue) (err error) {
	*r = binary.AppendUvarint(append(*r, byte(kind)), uint64(proto.Size(kv)))
	*r, err = proto.MarshalOptions{}.MarshalAppend(*r, kv)
	return err
}

func packed(numbers ...int64) (b []byte) {
	for _, n := range numbers {
		b = binary.BigEndian.AppendUint64(b, uint64(n))
	}
	return b
}

// record is a decoded record.
type record struct {
	kind    recordKind
	header  header           // of recordHeader
	pair    *mvccpb.KeyValue // of recordPut and recordDelete
	numbers []int64          // of all others
	users   []byte           // of recordUsers
}

// decodeRecord reports whether the payload fits the kind. The result shares no
// memory with the payload.
func decodeRecord(kind recordKind, payload []byte) (r record, ok bool) {
	r.kind = kind
	count := 1
	switch kind {
	case recordHeader:
		ok = json.Unmarshal(payload, &r.header) == nil
		return r, ok
	case recordPut, recordDelete:
		r.pair = &mvccpb.KeyValue{}
		return r, proto.Unmarshal(payload, r.pair) == nil
	case recordTime, recordLeaseEnded:
	case recordLease:
		count = 2
	case recordLiveLeases:
		count = len(payload) / 8
	case recordUsers:
		n := min(8, len(payload))
		payload, r.users = payload[:n], bytes.Clone(payload[n:])
	default:
		return r, false
	}
	if len(payload) != 8*count {
		return r, false
	}
	for ; len(payload) > 0; payload = payload[8:] {
		r.numbers = append(r.numbers, int64(binary.BigEndian.Uint64(payload)))
	}
	return r, true
}

// window is how far back zstd looks for repetitions.
const window = 4 << 20

// The options are valid, so the constructors cannot fail. With a concurrency of
// 1, they start no goroutines.
var (
	encoders = sync.Pool{New: func() any {
		e, _ := zstd.NewWriter(nil,
			zstd.WithEncoderConcurrency(1), zstd.WithEncoderLevel(zstd.SpeedFastest), zstd.WithWindowSize(window))
		return e
	}}
	decoders = sync.Pool{New: func() any {
		// In its default low-memory mode, the decoder copies its whole window for each MiB of output.
		d, _ := zstd.NewReader(nil,
			zstd.WithDecoderConcurrency(1), zstd.WithDecoderMaxWindow(16*window), zstd.WithDecoderLowmem(false))
		return d
	}}
)

// encode writes a file to w. body writes the records that follow the header.
func encode(w io.Writer, h header, body func(io.Writer) error) (*file, error) {
	text, err := json.Marshal(h)
	if err != nil {
		return nil, err
	}
	var first records
	first.add(recordHeader, text)
	sum, compressed := sha256.New(), encoders.Get().(*zstd.Encoder)
	defer encoders.Put(compressed)
	compressed.Reset(io.MultiWriter(w, sum))
	if _, err = compressed.Write(first); err == nil {
		err = body(compressed)
	}
	if err != nil {
		return nil, err
	}
	if err := compressed.Close(); err != nil {
		return nil, err
	}
	return h.file(sum.Sum(nil)), nil
}

// The problems of a file. Each completes a sentence that begins with its name.
var (
	errMissing   = errors.New("is missing")
	errDamaged   = errors.New("is truncated or altered")
	errOversized = fmt.Errorf("%w: it announces a record of more than %d MiB", errDamaged, maxRecordBytes>>20)
)

// isFlaw reports whether read has failed because of the file, not the store.
func isFlaw(err error) bool { return errors.Is(err, errMissing) || errors.Is(err, errDamaged) }

// read passes the records of a file to visit, and then verifies its checksum. So
// after an error, the caller must discard them all.
func read(ctx context.Context, s store.Store, f *file, visit func(record) error) error {
	stored, err := s.Open(ctx, f.name())
	if errors.Is(err, fs.ErrNotExist) {
		return errMissing
	} else if err != nil {
		return err
	}
	defer func() { _ = stored.Close() }()
	sum, source := sha256.New(), &failureNoter{Reader: stored}
	h, err := decode(ctx, io.TeeReader(source, sum), visit)
	if err != nil && !errors.Is(err, errDamaged) {
		return err
	}
	if _, _ = io.Copy(sum, source); source.err != nil {
		return fmt.Errorf("reading %s: %w", f.name(), source.err)
	}
	switch actual := h.file(sum.Sum(nil)); {
	case actual.sum == f.sum && h.Format > formatVersion:
		return fmt.Errorf("%s has format %d, and this release reads format %d: use a newer one",
			f.name(), h.Format, formatVersion)
	case actual.name() != f.name():
		return errDamaged
	}
	return err
}

// decode returns the header, also with an error.
func decode(ctx context.Context, compressed io.Reader, visit func(record) error) (h header, err error) {
	plain := decoders.Get().(*zstd.Decoder)
	defer decoders.Put(plain)
	if plain.Reset(bufio.NewReader(compressed)) != nil {
		return h, errDamaged
	}
	in := bufio.NewReader(plain)
	var payload []byte
	for first := true; ctx.Err() == nil; first = false {
		kind, err := in.ReadByte()
		if errors.Is(err, io.EOF) && !first {
			return h, nil
		} else if err != nil {
			return h, errDamaged
		}
		size, err := binary.ReadUvarint(in)
		if err != nil {
			return h, errDamaged
		} else if size > maxRecordBytes {
			return h, errOversized
		}
		payload = slices.Grow(payload[:0], int(size))[:size]
		_, err = io.ReadFull(in, payload)
		r, ok := decodeRecord(recordKind(kind), payload)
		if err != nil || !ok || first != (r.kind == recordHeader) {
			return h, errDamaged
		}
		if first {
			h = r.header
		}
		if h.Format != formatVersion {
			return h, errDamaged
		}
		if err := visit(r); err != nil {
			return h, err
		}
	}
	return h, ctx.Err()
}

// failureNoter remembers a store's read error, so that it is not mistaken for an
// error of the decoder.
type failureNoter struct {
	io.Reader
	err error
}

// Read implements io.Reader.
func (f *failureNoter) Read(p []byte) (int, error) {
	if f.err != nil {
		return 0, f.err
	}
	n, err := f.Reader.Read(p)
	if err != nil && err != io.EOF { // a failed request may wrap io.EOF
		f.err = err
	}
	return n, err
}
