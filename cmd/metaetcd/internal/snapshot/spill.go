package snapshot

import (
	"io"
	"os"

	"github.com/metaetcd/metaetcd/cmd/metaetcd/internal/space"
)

// spillBlock is the unit in which a spill frees its space.
const spillBlock = 1 << 20

// spill is a temporary file that is written once, and shrinks while it is read once. So
// a merge needs no space for its input and its output together. A file can portably
// shrink only at its end, which is why the blocks are stored in reverse order.
type spill struct {
	file                *os.File
	size, written, read int64
}

// newSpill creates a spill for size bytes. It unlinks the file at once if the system
// allows that.
func newSpill(dir string, size int64) (*spill, error) {
	if err := space.Require(dir, size); err != nil {
		return nil, err
	}
	f, err := os.CreateTemp(dir, "metaetcd-sort-*")
	if err != nil {
		return nil, err
	}
	_ = os.Remove(f.Name())
	return &spill{file: f, size: size}, nil
}

// locate returns the offset in the file of a position in the data, and the bytes from
// there to the end of its block.
func (s *spill) locate(position int64) (offset int64, length int) {
	end := min(position/spillBlock*spillBlock+spillBlock, s.size)
	return s.size - end + position%spillBlock, int(end - position)
}

// Write implements io.Writer.
func (s *spill) Write(b []byte) (done int, err error) {
	for done < len(b) {
		if s.written == s.size {
			return done, io.ErrShortWrite
		}
		offset, length := s.locate(s.written)
		n, err := s.file.WriteAt(b[done:min(done+length, len(b))], offset)
		done += n
		s.written += int64(n)
		if err != nil {
			return done, err
		}
	}
	return done, nil
}

// Read implements io.Reader.
func (s *spill) Read(b []byte) (int, error) {
	if s.read == s.size {
		return 0, io.EOF
	}
	offset, length := s.locate(s.read)
	n, err := s.file.ReadAt(b[:min(length, len(b))], offset)
	s.read += int64(n)
	if err == nil && n == length {
		err = s.file.Truncate(s.size - s.read)
	}
	return n, err
}

func (s *spill) close() {
	_ = s.file.Close()
	_ = os.Remove(s.file.Name())
}
