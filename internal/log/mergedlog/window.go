package mergedlog

// pending is a stamp above W whose mark has arrived, with its events. A stamp that is marked more
// than once has one pending for each mark.
type pending struct {
	stamp int64
	evs   []Event
}

// window holds the marked stamps above W in a min-heap. Stamps arrive nearly in
// order, so a push rarely moves anything.
type window struct {
	heap    []pending
	events  int   // number of events in heap
	bytes   int64 // bytes is the size of the events in the heap.
	evicted runs  // stamps above W whose events were evicted
	seen    runs  // seen holds every stamp above W whose mark has arrived.
}

func (w *window) push(stamp int64, evs []Event) {
	w.seen.add(stamp)
	h := append(w.heap, pending{stamp, evs})
	i := len(h) - 1
	for i > 0 {
		up := (i - 1) / 2
		if h[up].stamp <= h[i].stamp {
			break
		}
		h[up], h[i] = h[i], h[up]
		i = up
	}
	w.heap = h
	w.events += len(evs)
	w.bytes += sizeOf(evs)
}

// lowest returns the lowest stamp in the heap, or forever.
func (w *window) lowest() int64 {
	if len(w.heap) == 0 {
		return forever
	}
	return w.heap[0].stamp
}

// count returns the number of waiting events. An evicted stamp counts as one.
func (w *window) count() int { return w.events + w.evicted.stamps() }

// pop removes the lowest stamp and returns its events.
func (w *window) pop() []Event {
	h := w.heap
	evs := h[0].evs
	last := len(h) - 1
	h[0] = h[last]
	h[last] = pending{}
	h = h[:last]
	for i := 0; ; {
		low := 2*i + 1
		if low >= last {
			break
		}
		if r := low + 1; r < last && h[r].stamp < h[low].stamp {
			low = r
		}
		if h[i].stamp <= h[low].stamp {
			break
		}
		h[i], h[low] = h[low], h[i]
		i = low
	}
	w.heap = h
	w.events -= len(evs)
	w.bytes -= sizeOf(evs)
	return evs
}

// drop removes the stamps up to c.
func (w *window) drop(c int64) {
	for w.lowest() <= c {
		w.pop()
	}
	w.evicted.drop(c)
	w.seen.drop(c)
}
