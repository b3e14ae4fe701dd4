package snapshot

import (
	"bufio"
	"bytes"
	"cmp"
	"container/heap"
	"context"
	"encoding/binary"
	"errors"
	"io"
	"slices"
)

// sorter is an external merge sort. It spills sorted runs to files when it
// exceeds its budget, and merges them at the end. The merge frees the files as it
// goes, and holds only the next key of each run, not its value.
type sorter struct {
	dir    string
	budget int // bytes of records in memory
	// keyOf, if not nil, finds a record's key from its value. The files then omit the keys.
	keyOf func(value []byte) ([]byte, error)

	recs []rec
	size int
	runs []*spill
}

// rec is a record, sorted by key.
type rec struct{ key, value []byte }

// sorterBudget is the number of bytes that a sorter keeps in memory.
const sorterBudget = 32 << 20

// add adds a record. It retains key and value.
func (s *sorter) add(key, value []byte) error {
	const overhead = 48
	s.recs = append(s.recs, rec{key, value})
	if s.size += len(key) + len(value) + overhead; s.size < s.budget {
		return nil
	}
	return s.spill()
}

func (s *sorter) sort() {
	slices.SortFunc(s.recs, func(a, b rec) int { return bytes.Compare(a.key, b.key) })
}

// spill writes the records in memory to a file.
func (s *sorter) spill() error {
	s.sort()
	if s.keyOf != nil {
		for i := range s.recs {
			s.recs[i].key = nil
		}
	}
	var lengths [8]byte
	var size int64
	for _, r := range s.recs {
		size += int64(len(lengths) + len(r.key) + len(r.value))
	}
	f, err := newSpill(s.dir, size)
	if err != nil {
		return err
	}
	s.runs = append(s.runs, f)
	w := bufio.NewWriterSize(f, 1<<20)
	for _, r := range s.recs {
		binary.BigEndian.PutUint32(lengths[:4], uint32(len(r.key)))
		binary.BigEndian.PutUint32(lengths[4:], uint32(len(r.value)))
		for _, b := range [][]byte{lengths[:], r.key, r.value} {
			if _, err := w.Write(b); err != nil {
				return err
			}
		}
	}
	clear(s.recs)
	s.recs, s.size = s.recs[:0], 0
	return w.Flush()
}

// each calls f with every record in order. f may retain the record. Only close
// may be called afterwards.
func (s *sorter) each(f func(key, value []byte) error) error {
	s.sort()
	all := runs{{memory: s.recs}}
	for _, file := range s.runs {
		all = append(all, &run{file: bufio.NewReaderSize(file, 32<<10), keyOf: s.keyOf})
	}
	var open runs
	for _, r := range all {
		if ok, err := r.next(); err != nil {
			return err
		} else if ok {
			open = append(open, r)
		}
	}
	heap.Init(&open)
	for len(open) > 0 {
		first := open[0]
		if err := first.readValue(); err != nil {
			return err
		}
		if err := f(first.key, first.value); err != nil {
			return err
		}
		ok, err := first.next()
		if err != nil {
			return err
		}
		if ok {
			heap.Fix(&open, 0)
		} else {
			heap.Pop(&open)
		}
	}
	return nil
}

// eachLatest is each, but passes only the latest value of each key. No value may be empty.
func (s *sorter) eachLatest(ctx context.Context, isLater func(a, b []byte) bool, f func(key, value []byte) error) error {
	var latest rec
	err := s.each(func(key, value []byte) (err error) {
		switch {
		case latest.value == nil:
		case !bytes.Equal(key, latest.key):
			err = f(latest.key, latest.value)
		case !isLater(value, latest.value):
			return ctx.Err()
		}
		latest = rec{key, value}
		return cmp.Or(err, ctx.Err())
	})
	if err != nil || latest.value == nil {
		return err
	}
	return f(latest.key, latest.value)
}

func (s *sorter) close() {
	for _, f := range s.runs {
		f.close()
	}
	s.recs, s.runs = nil, nil
}

// run is a cursor over a sorted run in memory or in a file.
type run struct {
	rec
	memory     []rec
	file       *bufio.Reader // nil if the run is in memory
	valueBytes uint32        // that follow the key in file
	keyOf      func(value []byte) ([]byte, error)
}

// next advances to the next record and reports whether there is one. The caller must
// then call readValue.
func (r *run) next() (bool, error) {
	if r.file == nil {
		if len(r.memory) == 0 {
			return false, nil
		}
		r.rec, r.memory = r.memory[0], r.memory[1:]
		return true, nil
	}
	r.rec = rec{}
	var lengths [8]byte
	if _, err := io.ReadFull(r.file, lengths[:]); err != nil {
		if errors.Is(err, io.EOF) {
			err = nil
		}
		return false, err
	}
	r.key = make([]byte, binary.BigEndian.Uint32(lengths[:4]))
	r.valueBytes = binary.BigEndian.Uint32(lengths[4:])
	_, err := io.ReadFull(r.file, r.key)
	if err == nil && r.keyOf != nil {
		if err = r.readValue(); err == nil {
			r.key, err = r.keyOf(r.value)
		}
	}
	return err == nil, err
}

// readValue completes the current record.
func (r *run) readValue() error {
	if r.file == nil || r.value != nil {
		return nil
	}
	r.value = make([]byte, r.valueBytes)
	_, err := io.ReadFull(r.file, r.value)
	return err
}

// runs is a min-heap ordered by each run's current record.
type runs []*run

func (h runs) Len() int           { return len(h) }
func (h runs) Less(i, j int) bool { return bytes.Compare(h[i].key, h[j].key) < 0 }
func (h runs) Swap(i, j int)      { h[i], h[j] = h[j], h[i] }
func (h *runs) Push(x any)        { *h = append(*h, x.(*run)) }

func (h *runs) Pop() any {
	last := (*h)[len(*h)-1]
	*h = (*h)[:len(*h)-1]
	return last
}
