package member

import (
	"bytes"
	"context"
	"errors"
	"maps"
	"math/bits"
	"slices"
	"sync"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"golang.org/x/sync/errgroup"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	"github.com/metaetcd/metaetcd/internal/etcd/request"
	"github.com/metaetcd/metaetcd/internal/etcd/scan"
	"github.com/metaetcd/metaetcd/internal/format"
	"github.com/metaetcd/metaetcd/internal/keyspace"
	"github.com/metaetcd/metaetcd/internal/log/history"
	"github.com/metaetcd/metaetcd/internal/log/mergedlog"
)

// etcd counts strays too, and only their names tell them from a member's own keys. So
// the first count of a range reads all its keys, without values, into a census. Later
// counts reuse that, and read only what the manifests name as written since.

const (
	// maxCensuses limits the censuses that are remembered.
	maxCensuses = 256
	// censusPageTimeout keeps a lost request from blocking all who share a census.
	censusPageTimeout = 30 * time.Second
	// An update reads one revision, or one written key, for about as many bytes as a new
	// census reads updateCost keys. It also takes round trips, so it ends at maxUpdates.
	updateCost = 8
	maxUpdates = 1 << 14
	// An update reads keysPerTxn keys at two revisions in each of its concurrent requests.
	// Members allow at least 20 operations.
	keysPerTxn     = 10
	maxUpdateReads = 16
)

// censusID identifies a list: all its pages have the same end. Every write of the
// member's own keys puts the manifest, and no copy or purge does. So all revisions
// with one manifest can share a census.
type censusID struct {
	written int64 // the last member revision that wrote an own key, or latestCensus
	end     string
}

// latestCensus identifies the census from which updates start.
const latestCensus = -1

// census has one bit for each stored key of a range at one member revision, which is
// set for the member's own. It is immutable once it is shared.
type census struct {
	of   keyspace.Range
	rev  int64
	own  []uint64
	keys int64

	upTo    int64            // the member revision that it is valid for
	changes map[string]int64 // 1 for an own key that was created since rev, -1 if deleted
}

// errOutdated means that a new census is cheaper than an update.
var errOutdated = errors.New("the census is outdated")

// count returns the number of own keys in r's range. r must name its revision, and
// stored is the member's count.
func (k *ownKV) count(ctx context.Context, r *pb.RangeRequest, stored int64) (int64, error) {
	manifest, err := k.readAt(ctx, &pb.RangeRequest{Key: []byte(format.KeyManifest), Revision: r.Revision, KeysOnly: true})
	if err != nil {
		return 0, err
	}
	id := censusID{end: string(r.RangeEnd)}
	for _, kv := range manifest.Kvs {
		id.written = kv.ModRevision
	}
	n, err := k.countAgain(ctx, r, id, stored)
	if needsCensus(err) {
		if err = k.awaitCensus(ctx, r, id); err == nil {
			n, err = k.countAgain(ctx, r, id, stored)
		}
	}
	if !needsCensus(err) {
		return n, err
	}
	c, err := k.takeCensus(ctx, r) // The shared one was for a later key, or a distant revision.
	if err != nil {
		return 0, err
	}
	k.remember(id, c)
	return c.ownFrom(r.Key, stored), nil
}

func needsCensus(err error) bool {
	return errors.Is(err, errOutdated) || errors.Is(err, rpctypes.ErrGRPCCompacted) || errors.As(err, new(*history.MemberCompactedError))
}

// awaitCensus waits for a census of a range with r's end, and starts one for r unless one
// is under way. It goes on if ctx ends, so that the caller's retry need not start over.
func (k *ownKV) awaitCensus(ctx context.Context, r *pb.RangeRequest, id censusID) error {
	r = proto.CloneOf(r)
	taken := k.taking.DoChan(id.end, func() (any, error) {
		detached, cancel := k.stopper.WithContext(context.WithoutCancel(ctx))
		defer cancel()
		c, err := k.takeCensus(detached, r)
		if err == nil {
			k.remember(id, c)
		}
		return c, err
	})
	select {
	case result := <-taken:
		return result.Err
	case <-ctx.Done():
		return status.FromContextError(ctx.Err()).Err()
	}
}

// countAgain is count with an earlier census.
func (k *ownKV) countAgain(ctx context.Context, r *pb.RangeRequest, id censusID, stored int64) (_ int64, err error) {
	c, ok := k.censuses.Get(id)
	if !ok || !c.of.Contains(r.Key) {
		c, ok = k.censuses.Get(censusID{latestCensus, id.end})
		if !ok || !c.of.Contains(r.Key) {
			return 0, errOutdated
		}
		if c, err = k.updated(ctx, c, r.Revision); err != nil {
			return 0, err
		}
		k.remember(id, c)
	}
	if c.rev != r.Revision {
		then, err := k.readAt(ctx, &pb.RangeRequest{Key: r.Key, RangeEnd: r.RangeEnd, Revision: c.rev, CountOnly: true})
		if err != nil {
			return 0, err
		}
		stored = then.Count
	}
	return c.ownFrom(r.Key, stored), nil
}

func (k *ownKV) remember(id censusID, c *census) {
	k.censuses.Add(id, c)
	k.censuses.Add(censusID{latestCensus, id.end}, c)
}

func (k *ownKV) takeCensus(ctx context.Context, r *pb.RangeRequest) (*census, error) {
	c := &census{
		of:      keyspace.RangeOf(bytes.Clone(r.Key), bytes.Clone(r.RangeEnd)),
		rev:     r.Revision,
		upTo:    r.Revision,
		changes: map[string]int64{},
	}
	read := func(ctx context.Context, page *pb.RangeRequest) (*pb.RangeResponse, error) {
		ctx, cancel := context.WithTimeout(ctx, censusPageTimeout)
		defer cancel()
		return k.readAt(ctx, page)
	}
	all := scan.Scan{Keys: c.of, Revision: c.rev, KeysOnly: true, Read: read}
	for kv, err := range all.Pairs(ctx) {
		if err != nil {
			return nil, err
		}
		if c.keys%64 == 0 {
			c.own = append(c.own, 0)
		}
		if !k.strays.Is(kv.Key) {
			c.own[c.keys/64] |= 1 << (c.keys % 64)
		}
		c.keys++
	}
	return c, nil
}

// ownFrom counts the own keys from a key on. stored is the member's count from there,
// at c.rev.
func (c *census) ownFrom(key []byte, stored int64) (n int64) {
	at := c.keys - stored
	for i, word := range c.own[at/64:] {
		if i == 0 {
			word >>= at % 64
		}
		n += int64(bits.OnesCount64(word))
	}
	for changed, by := range c.changes {
		if changed >= string(key) {
			n += by
		}
	}
	return n
}

// updated returns a copy of a census for another member revision, earlier or later.
func (k *ownKV) updated(ctx context.Context, c *census, rev int64) (*census, error) {
	written, err := k.writtenIn(ctx, c, min(c.upTo, rev), max(c.upTo, rev))
	if err != nil {
		return nil, err
	}
	next := *c
	next.upTo = rev
	next.changes = maps.Clone(c.changes)
	var mu sync.Mutex
	reads, ctx := errgroup.WithContext(ctx)
	reads.SetLimit(maxUpdateReads)
	for keys := range slices.Chunk(written, keysPerTxn) {
		reads.Go(func() error {
			req := &pb.TxnRequest{}
			for _, key := range keys {
				req.Success = append(req.Success,
					request.Range(&pb.RangeRequest{Key: []byte(key), Revision: c.rev, CountOnly: true}),
					request.Range(&pb.RangeRequest{Key: []byte(key), Revision: rev, CountOnly: true}))
			}
			resp, err := k.KVClient.Txn(ctx, req)
			if err != nil {
				return err
			}
			mu.Lock()
			defer mu.Unlock()
			for i, key := range keys {
				next.changes[key] = resp.Responses[2*i+1].GetResponseRange().Count - resp.Responses[2*i].GetResponseRange().Count
			}
			return nil
		})
	}
	err = reads.Wait()
	maps.DeleteFunc(next.changes, func(_ string, by int64) bool { return by == 0 })
	return &next, err
}

// writtenIn returns the own keys of c's range that the member revisions (after, upTo]
// may have written. It fails with errOutdated if they are many, or not named one by one.
func (k *ownKV) writtenIn(ctx context.Context, c *census, after, upTo int64) ([]string, error) {
	most := min(c.keys/updateCost, maxUpdates)
	if upTo-after > most || len(c.changes) > maxUpdates {
		return nil, errOutdated
	}
	past := history.NewMember(k.KVClient, nil, nil)
	batches := make([][]mergedlog.MemberRevision, (upTo-after+scanRevisions-1)/scanRevisions)
	reads, ctx := errgroup.WithContext(ctx)
	reads.SetLimit(maxUpdateReads)
	for i := range batches {
		reads.Go(func() (err error) {
			from := after + 1 + int64(i)*scanRevisions
			batches[i], err = past.Manifests(ctx, from, min(from+scanRevisions-1, upTo))
			return err
		})
	}
	if err := reads.Wait(); err != nil {
		return nil, err
	}
	written := map[string]bool{}
	for _, r := range slices.Concat(batches...) {
		marks, err := history.MarksOf(r)
		if err != nil {
			return nil, err
		}
		for _, mark := range marks {
			for _, name := range mark.Names {
				switch {
				case !name.Writes() || !c.of.Overlaps(name.Keys()):
				case name.Cut || len(name.End) > 0 || int64(len(written)) > most:
					return nil, errOutdated
				case !k.strays.Is(name.Key):
					written[string(name.Key)] = true
				}
			}
		}
	}
	return slices.Collect(maps.Keys(written)), nil
}
