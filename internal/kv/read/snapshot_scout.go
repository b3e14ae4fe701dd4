package read

import (
	"bytes"
	"slices"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/metaetcd/metaetcd/internal/etcd/request"
	"github.com/metaetcd/metaetcd/internal/keyspace"
)

// For every request, etcd counts all keys up to the end of its range, whatever the limit.
// If each chunk of a list asked for the rest of the range, the list would take quadratic
// time. So a scout reads the keys ahead of the list, many at a time and without values.
// The list then uses those keys as the ends of its requests' ranges.
//
// Each request of the list begins where the previous range ended, so no key is skipped.
// The scout therefore affects only the sizes of the responses, and it does no harm if the
// scout sees keys that the list does not.

const (
	// scoutAfter is how many responses a member must have sent before its scout starts.
	// Many callers want only the first page of a range.
	scoutAfter = 2
	// A scout starts only if the member's remaining keys would fill at least scoutRatio
	// requests. For fewer it does not pay, because counting a key is much cheaper than
	// sending it.
	scoutRatio = 16
	// In one request, a scout reads enough keys for scoutAhead requests of the list, but
	// at most maxScoutKeys. etcd may load their values although it does not send them.
	scoutAhead   = 64
	maxScoutKeys = 1 << 15
)

// scout reads the keys of one member's base, without values, ahead of the list that needs them.
// It reads each key at most once. The zero value has not started.
type scout struct {
	at   *request.Cursor
	done bool     // done is set once the scout has reached the end of the range.
	keys [][]byte // keys holds, in order, the keys that the scout has read and the list has not yet reached.
}

// keyReader sends a request without values to a member's base.
type keyReader func(*pb.RangeRequest) (*pb.RangeResponse, error)

// Narrow changes req, a request from Plan to member i, if that saves the member work: it
// removes the limit, and instead ends the range just after the keys that the limit
// allowed. Calls for different members may be concurrent.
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

// endOf returns the key that follows the first req.Limit keys of req's range, or nil if the scout
// has not read that far. It forgets the keys before req's range.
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
