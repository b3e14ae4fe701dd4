package repair

import (
	"context"
	"errors"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"

	"github.com/metaetcd/metaetcd/internal/format"
)

// earlierStates returns the keys as they were before they were touched, or nil for
// keys that were absent. It goes further back while a state is foreign itself. A key
// is lost if compaction has erased its state. A key that metaetcd has put since is
// returned as it is now, but with the right version.
func (s *site) earlierStates(ctx context.Context, keys []string) (states []*mvccpb.KeyValue, lost []bool, err error) {
	states, lost = make([]*mvccpb.KeyValue, len(keys)), make([]bool, len(keys))
	reads := make([]*pb.RangeRequest, len(keys))
	for i, key := range keys {
		reads[i] = &pb.RangeRequest{Key: []byte(key), Revision: max(s.touched[key]-1, 0)}
	}
	for more := true; more; {
		found, err := s.read(ctx, reads)
		if err != nil {
			return nil, nil, err
		}
		more = false
		for i, kv := range found {
			switch read := reads[i]; {
			case read == nil:
			case s.touched[keys[i]] == 0:
				if kv != nil && isOurs(kv) { // Otherwise the log is about to show another foreign write.
					states[i] = kv
				}
				reads[i] = nil
			case read.Revision < s.readable:
				// A value that only has an etcd lease is better kept than deleted.
				if _, _, err := format.ParseHeader(states[i].GetValue()); err != nil {
					states[i], lost[i] = nil, true
				}
				reads[i] = nil
			case kv == nil || isRecord(keys[i]) || isOurs(kv):
				states[i], reads[i] = kv, nil
			default:
				states[i], read.Revision, more = kv, kv.ModRevision-1, true
			}
		}
	}
	return states, lost, s.recount(ctx, keys, states)
}

// recount corrects the versions of keys that metaetcd has put unaware of a foreign
// write, as when it applies a decided part of a transaction. The member counts a
// key's puts, and the foreign write or its undoing has disturbed that count.
func (s *site) recount(ctx context.Context, keys []string, states []*mvccpb.KeyValue) error {
	reads := make([]*pb.RangeRequest, len(keys))
	for i, key := range keys {
		if o, ok := s.overwritten[key]; ok && states[i] != nil {
			reads[i] = &pb.RangeRequest{Key: []byte(key), Revision: o.touched - 1}
		}
	}
	before, err := s.read(ctx, reads)
	for i, kv := range before {
		if kv == nil || !isOurs(kv) {
			continue
		}
		was, _ := normalized(kv)
		if now, _ := normalized(states[i]); now.Create == was.Create {
			states[i].Version += was.VersionBase + s.overwritten[keys[i]].puts - now.VersionBase
		}
	}
	return err
}

// read reads single keys, in one request if it can. The result is nil for a request
// that is nil, a key that is absent, and a revision that is below s.readable when
// read returns.
func (s *site) read(ctx context.Context, reads []*pb.RangeRequest) ([]*mvccpb.KeyValue, error) {
	kvs := make([]*mvccpb.KeyValue, len(reads))
	var sent []*pb.RangeRequest
	var places []int
	for i, r := range reads {
		if r != nil && (r.Revision == 0 || r.Revision >= s.readable) {
			sent, places = append(sent, r), append(places, i)
		}
	}
	found, err := s.Get(ctx, sent, 2*maxChunk)
	switch compacted := errors.Is(err, rpctypes.ErrGRPCCompacted); {
	case compacted && len(sent) > 1: // Find out which are.
		half := places[len(places)/2]
		first, err := s.read(ctx, reads[:half])
		if err != nil {
			return nil, err
		}
		second, err := s.read(ctx, reads[half:])
		return append(first, second...), err
	case compacted:
		s.readable = sent[0].Revision + 1
		return kvs, nil
	case err != nil:
		return nil, err
	}
	for n, i := range places {
		kvs[i] = found[n]
	}
	return kvs, nil
}
