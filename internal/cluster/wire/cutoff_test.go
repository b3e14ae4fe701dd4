package wire_test

import (
	"context"
	"sync/atomic"
	"testing"
	"testing/synctest"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/protobuf/proto"

	"github.com/metaetcd/metaetcd/internal/cluster/wire"
	"github.com/metaetcd/metaetcd/internal/testutil/etcdfake"
	"github.com/metaetcd/metaetcd/internal/testutil/kvtest"
)

// withoutLeader serves only serializable reads, as etcd does. It rejects a request
// that asks for a leader, and counts and keeps any other.
func withoutLeader(kept *atomic.Int32) etcdfake.Interceptor {
	return func(ctx context.Context, req proto.Message, do func() (proto.Message, error)) (proto.Message, error) {
		r, _ := req.(*pb.RangeRequest)
		if txn, ok := req.(*pb.TxnRequest); ok {
			r = txn.Success[0].GetRequestRange()
		}
		switch {
		case asksForLeader(ctx):
			return nil, rpctypes.ErrGRPCNoLeader
		case r.GetSerializable():
			return do()
		}
		kept.Add(1)
		<-ctx.Done()
		return nil, ctx.Err()
	}
}

// hasProbe is the wire.Identity of a server that has the key "probe".
type hasProbe struct{}

func (hasProbe) Probe() *pb.RangeRequest { return &pb.RangeRequest{Key: []byte("probe")} }

func (hasProbe) Check(resp *pb.RangeResponse) *wire.RefusedError {
	if len(resp.Kvs) == 0 {
		return &wire.RefusedError{Finding: "has gone back"}
	}
	return nil
}

// serversAt returns the Servers of three addresses, which reach the given etcds.
func serversAt(t *testing.T, n *etcdfake.Network, etcds [3]*etcdfake.Server) *wire.Servers {
	var endpoints []string
	for i, address := range []string{"a:2379", "b:2379", "c:2379"} {
		etcds[i].SetVersion("3.7.0")
		n.Point(address, etcds[i])
		endpoints = append(endpoints, "http://"+address)
	}
	t.Cleanup(n.Close)
	cli, err := n.Client(endpoints...)
	require.NoError(t, err)
	t.Cleanup(func() { _ = cli.Close() })
	cli.ActiveConnection().Connect()
	synctest.Wait()
	return serversOfClient(t, cli)
}

func TestNoRequestWaitsAtAServerThatIsCutOff(t *testing.T) {
	for name, id := range map[string]wire.Identity{"unchecked": nil, "it lags behind its identity": hasProbe{}} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				var n etcdfake.Network
				var kept atomic.Int32
				quorum, cutOff := etcdfake.New(1), etcdfake.New(1)
				n.Intercept(cutOff, withoutLeader(&kept))
				_, err := quorum.Client(nil).Txn(t.Context(), kvtest.PutTxn("probe", ""))
				require.NoError(t, err)
				kv := serversAt(t, &n, [3]*etcdfake.Server{quorum, cutOff, quorum}).Only(id).KV()

				const each = 6
				for range each {
					_, err := kv.Txn(t.Context(), put)
					require.NoError(t, err)
				}
				for _, serializable := range []bool{false, true} {
					get := kvtest.Get("k", "")
					get.GetRequestRange().Serializable = serializable
					for range each {
						_, err := kv.Txn(t.Context(), kvtest.Txn(get))
						require.NoError(t, err)
					}
					for range each {
						resp, err := kv.Range(t.Context(), get.GetRequestRange())
						require.NoError(t, err)
						if !serializable || id != nil {
							require.EqualValues(t, each, resp.Kvs[0].Version)
						}
					}
				}
				require.Zero(t, kept.Load())
			})
		})
	}
}

func TestSerializableReadsNeedNoLeader(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var n etcdfake.Network
		var rejected atomic.Int32
		etcd := etcdfake.New(1)
		n.Intercept(etcd, func(ctx context.Context, req proto.Message, do func() (proto.Message, error)) (proto.Message, error) {
			if asksForLeader(ctx) {
				rejected.Add(1)
			}
			return withoutLeader(new(atomic.Int32))(ctx, req, do)
		})
		kv := serversAt(t, &n, [3]*etcdfake.Server{etcd, etcd, etcd}).Only(clusterID(1)).KV()
		get := kvtest.Get("k", "")
		get.GetRequestRange().Serializable = true
		_, err := kv.Range(t.Context(), get.GetRequestRange())
		require.NoError(t, err)
		_, err = kv.Txn(t.Context(), kvtest.Txn(get))
		require.NoError(t, err)
		require.Zero(t, rejected.Load())
	})
}
