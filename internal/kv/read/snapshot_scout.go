package read

import (
	"bytes"
	"slices"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/metaetcd/metaetcd/internal/etcd/request"
	"github.com/metaetcd/metaetcd/internal/keyspace"
)

// For every request, etcd counts all keys up to the end of its range, whatever
// the limit. If each chunk of a list asked for the rest of the range, the list
// would take quadratic time. So a scout reads the keys ahead of the list, many at
// a time and without values, and each request of the list ends at one of those.
//
// The list continues wherever such a request has ended. So the scout decides only
// the sizes of the responses, and may see keys that the list does not.

const (
	// scoutAfter is the number of a member's responses before it is scouted. Many
	// callers want only the first page of a range.
	scoutAfter = 2
	// scoutRatio is the number of requests that the rest of a range must fill to
	// be scouted. Counting a key is much cheaper than sending it.
	scoutRatio = 16
	// A scout reads the keys of scoutAhead requests at once, and at most
	// maxScoutKeys. etcd may load their values although it does not send them.
	scoutAhead   = 64
	maxScoutKeys = 1 << 15
)

// scout reads each key of one member's base at most once. The zero value has not
// started.
type scout struct {
	at   *request.Cursor
	done bool     // it has reached the end of the range
	keys [][]byte // those that it has read and the list has not, in order
}

// keyReader sends a request without values to a member's base.
type keyReader func(*pb.RangeRequest) (*pb.RangeResponse, error)

// Narrow replaces the limit of a request from Plan to member i with an earlier end,
// if that saves the member work. Calls for different members may be concurrent.
func (p *pager) Narrow(i int, req *pb.RangeRequest, readKeys keyReader) error {
	s := &p.sources[i]
	worthwhile := s.responses >= scoutAfter && s.left/scoutRatio >= req.Limit
	for {
		if s.until = s.scout.endOf(req); s.until != nil {
			req.RangeEnd, req.Limit = s.until, 0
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

// endOf returns the first key beyond req's limit, or nil if the scout has not come
// to it. It forgets the keys before req's range.
func (s *scout) endOf(req *pb.RangeRequest) []byte {
	passed, _ := slices.BinarySearchFunc(s.keys, req.Key, bytes.Compare)
	s.keys = s.keys[passed:]
	if req.Limit < int64(len(s.keys)) {
		return s.keys[req.Limit]
	}
	return nil
}

// advance reads the next page of keys. The first page begins where req does.
func (s *scout) advance(req *pb.RangeRequest, readKeys keyReader) error {
	if s.at == nil {
		s.at = request.NewCursor(keyspace.RangeOf(req.Key, req.RangeEnd))
	}
	key, end := s.at.Next()
	page, err := readKeys(&pb.RangeRequest{Key: key, RangeEnd: end, KeysOnly: true, Limit: min(scoutAhead*req.Limit, maxScoutKeys)})
	if err != nil {
		return err
	}
	for _, kv := range page.Kvs {
		s.keys = append(s.keys, kv.Key)
	}
	s.done = !s.at.Advance(page)
	return nil
}
