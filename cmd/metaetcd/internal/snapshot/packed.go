package snapshot

import (
	"archive/zip"
	"bufio"
	"bytes"
	"compress/gzip"
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"math"
	"net/http"
	"os"
	"path/filepath"
	"strings"

	"github.com/dustin/go-humanize"

	"github.com/metaetcd/metaetcd/cmd/metaetcd/internal/space"
)

// unpacked is the database in a file, with its checksum if it has one.
type unpacked struct {
	*bufio.Reader
	size   int64 // -1 if only its end tells
	packed bool
}

// unpack returns the contents of f, which may be compressed with gzip or zip. They
// can be read until f is closed.
func unpack(f *os.File) (unpacked, error) {
	info, err := f.Stat()
	if err != nil {
		return unpacked{}, err
	}
	if info.IsDir() {
		return unpacked{}, fmt.Errorf(
			"%s is a directory, not a snapshot; a data directory has its database in member/snap/db", f.Name())
	}
	c := unpacked{Reader: bufio.NewReader(f), size: info.Size()}
	if !info.Mode().IsRegular() {
		c.size = -1
	}
	switch head, _ := c.Peek(sector); { // a later read repeats an error
	case bytes.HasPrefix(head, []byte("\x1f\x8b")):
		r, err := gzip.NewReader(c.Reader)
		if err != nil {
			return c, fmt.Errorf("%s is damaged: %w", f.Name(), err)
		}
		return unpacked{bufio.NewReaderSize(r, headBytes), -1, true}, nil
	case bytes.HasPrefix(head, []byte("PK\x03\x04")), bytes.HasPrefix(head, []byte("PK\x05\x06")):
		return unzip(f, info.Size())
	}
	return c, nil
}

// unzip returns the one database in an archive. RKE puts other files into the archive
// too.
func unzip(f *os.File, size int64) (unpacked, error) {
	archive, err := zip.NewReader(f, size)
	if err != nil {
		return unpacked{}, fmt.Errorf("%s is damaged or cut short: %w", f.Name(), err)
	}
	var found unpacked
	var databases, others []string
	for _, entry := range archive.File {
		r, err := entry.Open() // its Close does not close f
		if err != nil {
			return found, fmt.Errorf("%s: %.200q: %w", f.Name(), entry.Name, err)
		}
		c := unpacked{bufio.NewReaderSize(r, headBytes), int64(entry.UncompressedSize64), true}
		switch head, _ := c.Peek(sector); {
		case isDatabase(head):
			found, databases = c, append(databases, entry.Name)
		case len(others) < maxNamed && len(head) > 0:
			others = append(others, fmt.Sprintf("%.200q (%s)", entry.Name, formatOf(head)))
		}
	}
	switch len(databases) {
	case 0:
		return found, fmt.Errorf("%s is a zip archive without a snapshot of an etcd: it has [%s]",
			f.Name(), strings.Join(others, ", "))
	case 1:
		return found, nil
	}
	return found, fmt.Errorf("%s has %d snapshots, such as %.200q: unpack the one that you want",
		f.Name(), len(databases), databases[:2])
}

// maxNamed limits the files of an archive that an error names.
const maxNamed = 3

// isDatabase reports whether a file begins with bbolt's magic number, in either
// byte order.
func isDatabase(head []byte) bool {
	return hasAt(head, 16, "\xed\xda\x0c\xed") || hasAt(head, 16, "\xed\x0c\xda\xed")
}

func hasAt(head []byte, offset int, magic string) bool {
	return len(head) > offset && bytes.HasPrefix(head[offset:], []byte(magic))
}

// otherFormats are those that are mistaken for snapshots, or hold them.
var otherFormats = []struct {
	offset      int
	magic, name string
}{
	{0, "SQLite format 3\x00", "an SQLite database, such as kine's"},
	{257, "ustar", "a tar archive"},
	{0, "\x28\xb5\x2f\xfd", "compressed with zstd"},
	{0, "\xfd7zXZ\x00", "compressed with xz"},
	{0, "BZh", "compressed with bzip2"},
	{0, "\x04\x22\x4d\x18", "compressed with lz4"},
	{0, "7z\xbc\xaf\x27\x1c", "a 7-Zip archive"},
	{0, "\x1f\x8b", "compressed with gzip"},
	{0, "PK\x03\x04", "a zip archive"},
	{0, "age-encryption.org/", "encrypted with age"},
	{0, "Salted__", "encrypted with OpenSSL"},
}

const unknownFormat = "of an unknown format"

// formatOf says what a file is that does not begin like a database.
func formatOf(head []byte) string {
	for _, f := range otherFormats {
		if hasAt(head, f.offset, f.magic) {
			return f.name
		}
	}
	if strings.HasPrefix(http.DetectContentType(head), "text/") {
		return "text"
	}
	return unknownFormat
}

// checkFormat rejects contents that are not a database. An unknown format passes
// if damaged is true: the first page of a database may be lost.
func (c unpacked) checkFormat(path string, damaged bool) error {
	head, err := c.Peek(sector)
	if err != nil && !errors.Is(err, io.EOF) {
		return fmt.Errorf("%s is damaged or cut short: %w", path, err)
	}
	if len(head) == 0 {
		return fmt.Errorf("%s is not a snapshot of an etcd: it is empty", path)
	}
	format, subject := formatOf(head), "it"
	if c.packed {
		subject = "what it unpacks to"
	}
	if isDatabase(head) || damaged && format == unknownFormat {
		return nil
	}
	return fmt.Errorf("%s is not a snapshot of an etcd: %s is %s", path, subject, format)
}

const (
	// headBytes covers both meta pages of a database, whatever its page size.
	headBytes = 128 << 10
	// spareBytes is how far a server's file may reach beyond its last page. bbolt
	// grows it in steps of 16 MiB.
	spareBytes = 32 << 20
)

// announcedSize returns the size that the meta pages at the head of a database
// give it, or 0 if they are unreadable.
func announcedSize(head []byte) (size uint64) {
	const pageSizeAt, pagesAt, metaBytes = 24, 56, 64
	if !isDatabase(head) || len(head) < metaBytes {
		return 0
	}
	var order binary.ByteOrder = binary.LittleEndian
	if hasAt(head, 16, "\xed\x0c") {
		order = binary.BigEndian
	}
	pageSize := uint64(order.Uint32(head[pageSizeAt:]))
	for _, offset := range []uint64{0, pageSize} {
		if offset+metaBytes <= uint64(len(head)) && isDatabase(head[offset:]) {
			size = max(size, min(order.Uint64(head[offset+pagesAt:]), math.MaxUint32)*pageSize)
		}
	}
	return size
}

// bounded returns a writer to temp that takes no more than c may unpack to: the
// size that its database announces, within nine tenths of the free space. A small
// file can unpack to any size.
func (c unpacked) bounded(temp *os.File) (io.Writer, error) {
	if !c.packed {
		return temp, space.Require(filepath.Dir(temp.Name()), c.size)
	}
	head, _ := c.Peek(headBytes) // a later read repeats an error
	size, room := announcedSize(head), space.OnDisk(temp)/10*9
	full := fmt.Errorf("it unpacks to more than the %s that %s can spare: choose another temporary directory",
		humanize.Bytes(room), filepath.Dir(temp.Name()))
	switch {
	case size > room:
		return nil, full
	case size == 0 || room-size < spareBytes:
		return &limitedWriter{temp, room, full}, nil
	}
	excess := fmt.Errorf("it is damaged: it unpacks to more than its database of %s", humanize.Bytes(size))
	return &limitedWriter{temp, size + spareBytes, excess}, nil
}

// limitedWriter fails with err instead of writing more than left bytes.
type limitedWriter struct {
	to   io.Writer
	left uint64
	err  error
}

func (w *limitedWriter) Write(b []byte) (int, error) {
	if uint64(len(b)) > w.left {
		return 0, w.err
	}
	w.left -= uint64(len(b))
	return w.to.Write(b)
}
