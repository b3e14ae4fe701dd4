package member

import (
	"context"
	"math/rand/v2"
	"slices"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"

	"github.com/metaetcd/metaetcd/internal/format"
)

const (
	// backlogSamples is how many revisions an estimate of a backlog reads.
	backlogSamples = 256
	// samplesPerRequest is below the operations that every member allows in a transaction.
	samplesPerRequest = 16
	// bytesPerEvent is about what etcd needs for an event, besides its key and value.
	bytesPerEvent = 200
)

// Backlog estimates how many bytes the member has committed since the first stamp above after.
// It reads a sample of those revisions, and stops once the estimate exceeds limit. A watch
// would count exactly, but etcd reads everything since a watch's start into memory at once.
func (m *Member) Backlog(ctx context.Context, after, limit int64) (int64, error) {
	newest, err := m.Revision(ctx)
	if err != nil {
		return 0, err
	}
	last, err := m.LastRevisionUpTo(ctx, after, newest)
	if err != nil || last == newest {
		return 0, err
	}
	// Each sample stands for stride revisions. Its place among them is drawn, because a
	// load may repeat a pattern, but is the same in each call.
	stride := (newest - last + backlogSamples - 1) / backlogSamples
	random := rand.New(rand.NewPCG(uint64(last), 0))
	var samples []int64
	for first := last + 1; first+stride-1 <= newest; first += stride {
		samples = append(samples, first+random.Int64N(stride))
	}
	var estimate int64
	for some := range slices.Chunk(samples, samplesPerRequest) {
		bytes, err := m.sizeOfRevisions(ctx, some)
		if err != nil {
			return 0, err
		}
		if estimate += bytes * stride; estimate > limit {
			break
		}
	}
	return estimate, nil
}

// sizeOfRevisions estimates the size of some revisions' events. The manifests name them,
// and one put of each revision stands for its other puts.
func (m *Member) sizeOfRevisions(ctx context.Context, revisions []int64) (bytes int64, err error) {
	var reads []*pb.RangeRequest
	key, end := format.ManifestRange()
	for _, rev := range revisions {
		reads = append(reads, &pb.RangeRequest{Key: key, RangeEnd: end, Revision: rev, MinModRevision: rev})
	}
	manifests, err := m.RangesAt(ctx, reads)
	if err != nil {
		return 0, err
	}
	reads = nil
	var counts []int64 // of the puts that each read stands for
	for i, resp := range manifests {
		size, puts, err := putsIn(resp.Kvs)
		if err != nil {
			return 0, err
		}
		bytes += size
		if len(puts) > 0 {
			// Of a key that the manifest has truncated, this reads a neighbor.
			keys := puts[revisions[i]%int64(len(puts))].Keys()
			reads = append(reads, &pb.RangeRequest{Key: keys.Key, RangeEnd: keys.End, Revision: revisions[i], Limit: 1})
			counts = append(counts, int64(len(puts)))
		}
	}
	if len(reads) == 0 {
		return bytes, nil
	}
	values, err := m.RangesAt(ctx, reads)
	for i, resp := range values {
		for _, kv := range resp.GetKvs() {
			bytes += counts[i] * eventSize(kv)
		}
	}
	return bytes, err
}

// putsIn returns the size of a revision's manifests, and the puts that they name.
func putsIn(manifests []*mvccpb.KeyValue) (bytes int64, puts []format.Name, err error) {
	for _, kv := range manifests {
		bytes += eventSize(kv)
		marks, err := format.DecodeManifest(kv.Value)
		if err != nil {
			return 0, nil, err
		}
		for _, mark := range marks {
			for _, name := range mark.Names {
				if name.Touch == format.TouchPut {
					puts = append(puts, name)
				}
			}
		}
	}
	return bytes, puts, nil
}

func eventSize(kv *mvccpb.KeyValue) int64 { return int64(bytesPerEvent + len(kv.Key) + len(kv.Value)) }
