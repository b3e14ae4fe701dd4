package snapshot

import (
	"bufio"
	"bytes"
	"container/heap"
	"encoding/binary"
	"errors"
	"io"
	"os"
	"slices"
)

// sorter is an external merge sort. It spills sorted runs to files when it
// exceeds its budget, and merges them at the end.
type sorter struct {
	dir    string
	budget int // bytes of records in memory

	recs []rec
	size int
	runs []*os.File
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

// spill writes the records in memory to a file, which it unlinks at once if the
// system allows that.
func (s *sorter) spill() error {
	s.sort()
	f, err := os.CreateTemp(s.dir, "metaetcd-sort-*")
	if err != nil {
		return err
	}
	s.runs = append(s.runs, f)
	_ = os.Remove(f.Name())
	w := bufio.NewWriterSize(f, 1<<20)
	var lengths [8]byte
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
		if _, err := file.Seek(0, io.SeekStart); err != nil {
			return err
		}
		all = append(all, &run{file: bufio.NewReaderSize(file, 64<<10)})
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

func (s *sorter) close() {
	for _, f := range s.runs {
		_ = f.Close()
		_ = os.Remove(f.Name())
	}
	s.recs, s.runs = nil, nil
}

// run is a cursor over a sorted run in memory or in a file.
type run struct {
	rec
	memory []rec
	file   *bufio.Reader // nil if the run is in memory
}

// next advances to the next record and reports whether there is one.
func (r *run) next() (bool, error) {
	if r.file == nil {
		if len(r.memory) == 0 {
			return false, nil
		}
		r.rec, r.memory = r.memory[0], r.memory[1:]
		return true, nil
	}
	var lengths [8]byte
	if _, err := io.ReadFull(r.file, lengths[:]); err != nil {
		if errors.Is(err, io.EOF) {
			err = nil
		}
		return false, err
	}
	n := binary.BigEndian.Uint32(lengths[:4])
	both := make([]byte, n+binary.BigEndian.Uint32(lengths[4:]))
	_, err := io.ReadFull(r.file, both)
	r.rec = rec{both[:n], both[n:]}
	return err == nil, err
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
