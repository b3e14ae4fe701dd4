package read

import (
	"bytes"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/metaetcd/metaetcd/internal/cluster/request"
	"github.com/metaetcd/metaetcd/internal/keyspace"
)

// For every request, etcd counts all keys up to the end of its range, whatever
// the limit. If each chunk of a list asked for the rest of the range, the list
// would take quadratic time. So a scout reads the keys ahead of the list, many at
// a time and without values, and the list's requests end at some of those keys.

const (
	// scoutAfter is the number of a member's responses before it is scouted. Many
	// callers want only the first page of a range.
	scoutAfter = 4
	// scoutRatio is about how many keys a member can count for the cost of
	// sending one. A shorter rest of the range is not scouted.
	scoutRatio = 32
	// A scout reads the keys of scoutAhead requests at once, and at most
	// maxScoutKeys. etcd may load their values although it does not send them.
	scoutAhead   = 64
	maxScoutKeys = 1 << 15
	// stopEvery is the number of keys from one stop to the next.
	stopEvery = 32
)

// scout reads each key of one member's base at most once. The zero value has not
// started.
type scout struct {
	at    *request.Cursor
	done  bool     // it has reached the end of the range
	seen  int      // keys that it has read
	stops [][]byte // every stopEvery-th of them, in order
}

// Narrow shortens the range of a request from Plan to member i, if that saves the
// member work. The response has the same pairs and the same More. readKeys sends
// a request to the member's base. Calls for different members may be concurrent.
func (p *pager) Narrow(i int, req *pb.RangeRequest, readKeys func(*pb.RangeRequest) (*pb.RangeResponse, error)) error {
	s := &p.sources[i]
	worthwhile := s.responses >= scoutAfter && s.left/scoutRatio >= req.Limit
	for {
		if stop := s.scout.stopFor(req); stop != nil {
			req.RangeEnd = stop
			return nil
		}
		if !worthwhile || s.scout.done {
			return nil
		}
		if err := s.scout.advance(req, readKeys); err != nil {
			return err
		}
	}
}

// stopFor returns a key before which req's range has more than req.Limit keys, or
// nil if it knows none. It forgets the stops before that range.
func (s *scout) stopFor(req *pb.RangeRequest) []byte {
	for len(s.stops) > 0 && bytes.Compare(s.stops[0], req.Key) < 0 {
		s.stops = s.stops[1:]
	}
	// Stop i has at least i*stopEvery keys of the range before it.
	if i := req.Limit/stopEvery + 1; i < int64(len(s.stops)) {
		return s.stops[i]
	}
	return nil
}

// advance reads the next page of keys. The first page begins where req does.
func (s *scout) advance(req *pb.RangeRequest, readKeys func(*pb.RangeRequest) (*pb.RangeResponse, error)) error {
	if s.at == nil {
		s.at = request.NewCursor(keyspace.RangeOf(req.Key, req.RangeEnd))
	}
	key, end := s.at.Next()
	page, err := readKeys(&pb.RangeRequest{Key: key, RangeEnd: end, Limit: min(scoutAhead*req.Limit, maxScoutKeys)})
	if err != nil {
		return err
	}
	for _, kv := range page.Kvs {
		if s.seen%stopEvery == 0 {
			s.stops = append(s.stops, bytes.Clone(kv.Key)) // The key may share the page's memory.
		}
		s.seen++
	}
	s.done = !s.at.Advance(page)
	return nil
}
