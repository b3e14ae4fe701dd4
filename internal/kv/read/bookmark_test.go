package read_test

import (
	"context"
	"fmt"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/protobuf/proto"

	"github.com/metaetcd/metaetcd/internal/etcd/request"
	"github.com/metaetcd/metaetcd/internal/kv/read"
	"github.com/metaetcd/metaetcd/internal/testutil/kvtest"
)

const listed, pageSize = 800, 100

func listedKey(i int) string { return fmt.Sprintf("k%04d", i) }

// fill puts the keys and returns the request for the first page.
func (w *world) fill() *pb.RangeRequest {
	req := everything()
	for from := 0; from < listed; from += pageSize {
		txn := &pb.TxnRequest{}
		for i := range pageSize {
			txn.Success = append(txn.Success, kvtest.Put(listedKey(from+i), "v"))
		}
		resp, err := w.Writes.Do(w.t.Context(), txn)
		require.NoError(w.t, err)
		req.Revision, req.Limit = resp.Header.Revision, pageSize
	}
	return req
}

func (w *world) stream(req *pb.RangeRequest, send func(*pb.RangeResponse) error) error {
	return read.NewStream(req, send)(w.t.Context(), w.Reads)
}

// page streams one page and advances req to the next.
func (w *world) page(req *pb.RangeRequest) (*pb.RangeResponse, error) {
	all := &pb.RangeResponse{}
	err := w.stream(req, func(r *pb.RangeResponse) error {
		proto.Merge(all, r)
		for _, kv := range r.Kvs {
			clear(kv.Key) // the receiver owns the pairs
		}
		return nil
	})
	if n := len(all.Kvs); n > 0 {
		req.Key = fmt.Appendf(nil, "%s\x00", all.Kvs[n-1].Key)
	}
	return all, err
}

// Pages that follow each other quickly read each key only once.
func TestPagesReadEachKeyOnce(t *testing.T) {
	for _, pause := range []time.Duration{time.Second, time.Minute} {
		run(t, func(t *testing.T, w *world) {
			req := w.fill()
			var read, requests atomic.Int64
			for _, g := range w.Gates {
				g.Set(func(_ context.Context, asked proto.Message, do func() (proto.Message, error)) (proto.Message, error) {
					resp, err := do()
					if r, ok := asked.(*pb.RangeRequest); ok && err == nil && string(r.RangeEnd) == "l" {
						requests.Add(1)
						read.Add(int64(len(resp.(*pb.RangeResponse).Kvs)))
					}
					return resp, err
				})
			}
			for range listed / pageSize {
				_, err := w.page(req)
				require.NoError(t, err)
				time.Sleep(pause)
			}
			if pause == time.Minute {
				require.Greater(t, read.Load(), int64(listed), "bookmarks must expire")
				return
			}
			require.EqualValues(t, listed, read.Load())
			require.Less(t, requests.Load(), int64(len(w.Gates)*listed/pageSize), "not every page asks every member")
		})
	}
}

// A page equals the Range response, even if the keyspace or the request changed
// since the previous page.
func TestPageMatchesRange(t *testing.T) {
	for name, change := range map[string]func(req *pb.RangeRequest, now int64){
		"nothing":  func(*pb.RangeRequest, int64) {},
		"revision": func(req *pb.RangeRequest, now int64) { req.Revision = now },
		"values":   func(req *pb.RangeRequest, _ int64) { req.KeysOnly = !req.KeysOnly },
		"end":      func(req *pb.RangeRequest, _ int64) { req.RangeEnd = []byte(listedKey(listed / 2)) },
		"limit":    func(req *pb.RangeRequest, _ int64) { req.Limit += 77 },
	} {
		t.Run(name, func(t *testing.T) {
			run(t, func(t *testing.T, w *world) {
				for req, more := w.fill(), true; more; {
					want, err := w.Reads.Range(t.Context(), proto.CloneOf(req))
					require.NoError(t, err)
					got, err := w.page(req)
					require.NoError(t, err)
					require.True(t, proto.Equal(want, got), "%v\nis not\n%v", got, want)
					_, err = w.Writes.Do(t.Context(), kvtest.Txn(request.Delete(&pb.DeleteRangeRequest{Key: []byte(listedKey(listed - 1))})))
					require.NoError(t, err)
					more = got.More
					change(req, w.Put(string(req.Key), "new"))
				}
			})
		})
	}
}

func TestPrefetchedPageRespectsCompaction(t *testing.T) {
	run(t, func(t *testing.T, w *world) {
		req := w.fill()
		for range 2 {
			_, err := w.page(req)
			require.NoError(t, err)
		}
		_, err := w.Open().Compact(t.Context(), &pb.CompactionRequest{Revision: w.Put("later", "v")})
		require.NoError(t, err)
		synctest.Wait() // The stream delivers the compacted revision.
		_, err = w.page(req)
		require.ErrorIs(t, err, rpctypes.ErrGRPCCompacted)
	})
}
