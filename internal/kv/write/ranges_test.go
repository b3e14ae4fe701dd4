package write_test

import (
	"context"
	"fmt"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/protobuf/proto"

	"github.com/metaetcd/metaetcd/internal/etcd/request"
	"github.com/metaetcd/metaetcd/internal/format"
	"github.com/metaetcd/metaetcd/internal/keyspace"
	"github.com/metaetcd/metaetcd/internal/log/mergedlog"
	"github.com/metaetcd/metaetcd/internal/syncutil"
	"github.com/metaetcd/metaetcd/internal/testutil/fakemeta"
	"github.com/metaetcd/metaetcd/internal/testutil/kvtest"
)

// Concurrent deletes of separate prefixes share member revisions. Each still has its own
// revision, events and previous values. Two callers delete each prefix, and one finds it empty.
func TestRangeDeletesAcrossMembersAreBatched(t *testing.T) {
	run(t, func(t *testing.T, w *world) {
		const prefixes, keys = 8, 4
		for i := range prefixes * keys {
			fakemeta.Put(t, w.Engine, fmt.Sprintf("p%d-%d", i/keys, i), "v")
		}
		for _, g := range w.Gates {
			g.Set(func(_ context.Context, _ proto.Message, do func() (proto.Message, error)) (proto.Message, error) {
				time.Sleep(time.Millisecond)
				return do()
			})
		}
		resps := make([]*pb.TxnResponse, 2*prefixes)
		require.NoError(t, syncutil.FanOutAll(len(resps), func(i int) (err error) {
			r := keyspace.Prefix(fmt.Appendf(nil, "p%d", i/2))
			resps[i], err = w.Writes.Do(t.Context(), request.Only(request.Delete(&pb.DeleteRangeRequest{Key: r.Key, RangeEnd: r.End, PrevKv: true})))
			return err
		}))
		other, all := w.Open(), keyspace.Prefix([]byte("p"))
		countAt := func(rev int64) int64 {
			resp, err := other.Reads.Range(t.Context(), &pb.RangeRequest{Key: all.Key, RangeEnd: all.End, Revision: rev})
			require.NoError(t, err)
			return resp.Count
		}
		events, memberRevs := 0, map[[2]int64]bool{}
		for _, resp := range resps {
			del, rev := resp.Responses[0].GetResponseDeleteRange(), resp.Header.Revision
			if del.Deleted == 0 {
				continue
			}
			require.EqualValues(t, keys, del.Deleted)
			require.EqualValues(t, keys, countAt(rev-1)-countAt(rev))
			require.NoError(t, other.Feeds.Now().Replay(t.Context(), keyspace.SetOf(all), rev, rev, func(evs []*mergedlog.Event) error {
				require.Len(t, del.PrevKvs, len(evs))
				for i, e := range evs {
					require.Equal(t, del.PrevKvs[i].Key, e.Kv.Key)
					memberRevs[[2]int64{int64(e.Member), e.MemberRev}] = true
					events++
				}
				return nil
			}))
		}
		require.Equal(t, prefixes*keys, events)
		require.LessOrEqual(t, len(memberRevs), 2*5, "at most five batches on two members")
	})
}

// A member applies no other write while it loads the records of a compared range.
func TestRangeWritesDoNotCompareAllSlots(t *testing.T) {
	for _, members := range []int{1, 2} {
		fakemeta.Run(t, members, func(t *testing.T, w fakemeta.World) {
			_, slotsEnd := format.SlotRange()
			for _, g := range w.Gates {
				g.Set(func(_ context.Context, req proto.Message, do func() (proto.Message, error)) (proto.Message, error) {
					txn, _ := req.(*pb.TxnRequest)
					for _, c := range txn.GetCompare() {
						assert.NotEqual(t, slotsEnd, c.RangeEnd, "%d members", members)
					}
					return do()
				})
			}
			compare := kvtest.PutTxn("q", "v")
			compare.Compare = []*pb.Compare{request.ModBelow([]byte("p"), []byte("q"), 1000)}
			for _, req := range []*pb.TxnRequest{kvtest.PutTxn("p1", "v"), compare, kvtest.DeleteTxn("p", "q")} {
				resp, err := w.Writes.Do(t.Context(), req)
				require.NoError(t, err)
				require.True(t, resp.Succeeded)
				synctest.Wait()
			}
		})
	}
}
