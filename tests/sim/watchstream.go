package main

import "slices"

var fragmentsAreJoined = newRule("mFragment", "a watcher handles a revision only when its last fragment has arrived")

// Conn is a gRPC watch stream from a process to a member, as etcd serves it.
// Each watcher receives its revisions in order, but may lag behind the others.
type Conn struct {
	m       *Member
	watches []*Native
	out     []Response // sent, but not yet delivered
	asked   bool       // a progress request is pending
	slow    int        // the stream stalls until this step
}

// Native is a watcher on a member.
type Native struct {
	reserved bool // it watches the reserved keys
	keys     Keys // the user keys that it watches
	start    int  // its first revision; 0: the next one

	// Server state.
	registered   bool
	header       int // the member's revision at registration
	announced    bool
	ended        bool       // cancelled by compaction
	sent         int        // all revisions up to this one were sent
	stalledUntil int        // a step
	held         []Response // events that wait for the Created response

	// Client state.
	known  bool    // Created has arrived on the present stream
	resume int     // where clientv3 resumes after a disconnect; 0: not created
	part   []Event // the fragments of an incomplete revision
	handle func(Response)
}

// Response is a watch response: a watcher's creation or cancellation, the
// events of one revision, or a progress notification for the whole stream.
type Response struct {
	of        *Native // nil for a progress notification
	created   bool
	compacted int // nonzero: cancelled, the member is compacted here
	header    int // the member's revision at sending
	rev       int // the revision of the events
	evs       []Event
	more      bool // another fragment follows
}

// watch adds a watcher to the stream.
func (c *Conn) watch(n *Native) *Native {
	c.watches = append(c.watches, n)
	return n
}

// cancel removes a watcher. Responses that were already sent still arrive.
func (c *Conn) cancel(n *Native) {
	c.watches = slices.DeleteFunc(c.watches, func(o *Native) bool { return o == n })
}

// serve runs one step of the server.
func (w *World) serve(c *Conn) {
	if c.asked && w.coin(0.3) {
		c.sendProgress()
		return
	}
	if len(c.watches) == 0 {
		return
	}
	n := c.watches[w.rng.Intn(len(c.watches))]
	switch {
	case n.ended, !w.faultFree && n.stalledUntil > w.step:
	case !n.registered:
		n.registered, n.header, n.sent = true, len(c.m.log), len(c.m.log)
		if n.start > 0 {
			n.sent = n.start - 1
		}
	case !n.announced && w.coin(0.3):
		n.announced = true
		c.out = append(c.out, Response{of: n, created: true, header: n.header})
		c.out = append(c.out, n.held...)
		n.held = nil
	case n.announced && n.sent+1 < c.m.compacted:
		n.ended = true
		c.out = append(c.out, Response{of: n, header: len(c.m.log), compacted: c.m.compacted})
	case !w.faultFree && !n.reserved && w.coin(w.slow/10):
		n.stalledUntil = w.step + w.rng.Intn(1500)
	default:
		w.send(c, n)
	}
}

// sendProgress reports the member's revision if every watcher is up to date.
// Otherwise it drops the request, as etcd does.
func (c *Conn) sendProgress() {
	c.asked = false
	for _, n := range c.watches {
		if n.registered && !n.ended && n.sent != len(c.m.log) {
			return
		}
	}
	c.out = append(c.out, Response{header: len(c.m.log)})
}

// send sends the next revision that has events for the watcher.
func (w *World) send(c *Conn, n *Native) {
	for n.sent < len(c.m.log) {
		rv := &c.m.log[n.sent]
		n.sent++
		var evs []Event
		for _, e := range rv.evs {
			if n.keys.has(e.key) {
				evs = append(evs, e)
			}
		}
		if len(evs) == 0 && (!n.reserved || !rv.record) {
			continue
		}
		rs := []Response{{of: n, header: len(c.m.log), rev: n.sent, evs: evs}}
		if len(evs) > 1 && w.coin(0.3) { // split it into two fragments
			rs = append(rs, rs[0])
			rs[0].evs, rs[0].more, rs[1].evs = evs[:1:1], true, evs[1:]
		}
		if n.announced {
			c.out = append(c.out, rs...)
		} else {
			n.held = append(n.held, rs...)
		}
		return
	}
}

// deliver passes the next response to the process.
func (w *World) deliver(c *Conn) {
	if len(c.out) == 0 {
		return
	}
	r := c.out[0]
	c.out = c.out[1:]
	if n := r.of; n != nil {
		if r.more && w.enabled(fragmentsAreJoined) {
			n.part = r.evs
			return
		}
		r.evs, n.part = append(n.part, r.evs...), nil
		again := r.created && n.resume > 0
		switch {
		case r.created && !again:
			n.resume = max(n.start, 1)
			if n.start == 0 {
				n.resume = r.header + 1
			}
		case r.rev > 0 && !r.more:
			n.resume = r.rev + 1
		}
		n.known = true
		if r.compacted > 0 {
			c.cancel(n)
		}
		if !again {
			n.handle(r)
		}
		return
	}
	for _, n := range slices.Clone(c.watches) {
		switch {
		case n.known:
			n.resume = max(n.resume, r.header+1)
			n.handle(r)
		case n.resume == 0:
			n.handle(r)
		}
	}
}

// disconnect drops the responses in flight. clientv3 then reopens each watcher
// where it left off.
func (w *World) disconnect(c *Conn) {
	c.out, c.asked = nil, false
	for _, n := range c.watches {
		if w.coin(0.3) {
			n.stalledUntil = w.step + w.rng.Intn(800)
		}
		n.registered, n.announced, n.ended, n.known, n.held, n.part = false, false, false, false, nil, nil
		if n.resume > 0 {
			n.start = n.resume
		}
	}
}

// idle reports whether nothing is left to send or to deliver.
func (c *Conn) idle() bool {
	return len(c.out) == 0 && !slices.ContainsFunc(c.watches, func(n *Native) bool {
		return !n.announced || !n.ended && n.sent < len(c.m.log)
	})
}
