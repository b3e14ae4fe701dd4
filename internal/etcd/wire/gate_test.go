package wire_test

import (
	"context"
	"sync/atomic"
	"testing"
	"testing/synctest"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/protobuf/proto"

	"github.com/metaetcd/metaetcd/internal/etcd/wire"
	"github.com/metaetcd/metaetcd/internal/testutil/etcdfake"
)

// clusterID is the wire.Identity of the etcd with that cluster ID.
type clusterID uint64

func (clusterID) Probe() *pb.RangeRequest { return &pb.RangeRequest{Key: []byte("probe")} }

func (id clusterID) Check(resp *pb.RangeResponse) *wire.RefusedError {
	if resp.Header.ClusterId != uint64(id) {
		return &wire.RefusedError{Finding: "is another etcd"}
	}
	return nil
}

// A connection is checked once, however many calls wait for that. A response
// from another cluster is discarded, and the connection is checked again.
func TestConnectionIsCheckedOnceUntilItsClusterChanges(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var probes, responder atomic.Uint64
		responder.Store(1)
		cli, stop, err := etcdfake.New(1).Dial(func(_ context.Context, req proto.Message, do func() (proto.Message, error)) (proto.Message, error) {
			if string(req.(*pb.RangeRequest).Key) == "probe" {
				probes.Add(1)
			}
			resp, err := do()
			resp.(*pb.RangeResponse).Header.ClusterId = responder.Load()
			return resp, err
		})
		require.NoError(t, err)
		defer stop()
		kv, errs := wire.KVOf(cli, clusterID(1)), make(chan error)
		get := func() error {
			_, err := kv.Range(t.Context(), &pb.RangeRequest{Key: []byte("k")})
			return err
		}
		for range 100 {
			go func() { errs <- get() }()
		}
		for range 100 {
			require.NoError(t, <-errs)
		}
		require.EqualValues(t, 1, probes.Load())

		responder.Store(2)
		require.ErrorContains(t, get(), "http://fake has become the etcd cluster 2")
		require.EqualError(t, get(), "http://fake is another etcd")
	})
}

// BenchmarkGate measures what the gate adds to a read over an in-memory pipe.
func BenchmarkGate(b *testing.B) {
	cli, stop, err := etcdfake.New(1).Dial(nil)
	require.NoError(b, err)
	defer stop()
	for name, kv := range map[string]pb.KVClient{"open": wire.KV(cli), "gated": wire.KVOf(cli, clusterID(1))} {
		b.Run(name, func(b *testing.B) {
			b.ReportAllocs()
			for b.Loop() {
				if _, err := kv.Range(b.Context(), &pb.RangeRequest{Key: []byte("k")}); err != nil {
					b.Fatal(err)
				}
			}
		})
	}
}
