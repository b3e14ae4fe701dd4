package importer_test

import (
	"context"
	"io"
	"sync"
	"testing"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc"

	"github.com/metaetcd/metaetcd"
	"github.com/metaetcd/metaetcd/cmd/metaetcd/internal/importer"
	"github.com/metaetcd/metaetcd/internal/format"
	"github.com/metaetcd/metaetcd/metaetcdtest"
)

// sealing returns new clusters, and calls f after the cutover, just before the
// first of them becomes a member.
func sealing(t *testing.T, f func()) metaetcd.Config {
	once := sync.OnceFunc(f)
	return metaetcdtest.New(t, 2, metaetcdtest.WithUnsafeNoFsync(), metaetcdtest.WithClientConfig(func(cfg *clientv3.Config) {
		cfg.DialOptions = append(cfg.DialOptions, grpc.WithChainUnaryInterceptor(
			func(ctx context.Context, method string, req, reply any, cc *grpc.ClientConn, invoke grpc.UnaryInvoker, opts ...grpc.CallOption) error {
				if txn, ok := req.(*pb.TxnRequest); ok && len(txn.Success) == 1 && string(txn.Success[0].GetRequestPut().GetKey()) == format.KeyTopology {
					once()
				}
				return invoke(ctx, method, req, reply, cc, opts...)
			}))
	})).Config()
}

// An import is interrupted after the cutover, and writers return to the source.
// The resumed import reports the missing write.
func TestWritesAfterAnInterruptedCutOver(t *testing.T) {
	source := metaetcdtest.Plain(t, metaetcdtest.WithUnsafeNoFsync()).Client(t)
	lease, err := source.Grant(t.Context(), shortTTL)
	require.NoError(t, err)
	for _, key := range []string{"/leased/1", "/leased/2"} {
		_, err = source.Put(t.Context(), key, "", clientv3.WithLease(lease.ID))
		require.NoError(t, err)
	}
	interrupted, stop := context.WithCancel(t.Context())
	defer stop()
	cut := make(chan struct{})
	close(cut)
	follow := importer.Config{Source: source, Name: "an etcd", Target: sealing(t, stop), CutOver: cut, Bump: 10, Out: io.Discard}
	require.ErrorIs(t, importer.Run(interrupted, follow), context.Canceled)

	_, err = source.Revoke(t.Context(), lease.ID) // as if it had expired
	require.NoError(t, err)
	_, err = source.Put(t.Context(), "/late", "")
	require.NoError(t, err)
	const missing = `was cut over at revision 3, and the meta cluster lacks the change: PUT of the key "/late" at revision 5`
	require.ErrorContains(t, importer.Run(t.Context(), follow), missing)
	_, err = metaetcd.New(t.Context(), follow.Target)
	require.ErrorIs(t, err, metaetcd.ErrNotEmpty, "clients could switch")

	leaveOut := follow
	leaveOut.CutOver = nil
	require.ErrorContains(t, importer.Run(t.Context(), leaveOut), missing, "without following")
	leaveOut.SkipLaterWrites = true
	require.NoError(t, importer.Run(t.Context(), leaveOut))
	require.ErrorContains(t, importer.Run(t.Context(), follow), missing, "when it is complete")
	_, err = source.Compact(t.Context(), 5)
	require.NoError(t, err)
	require.ErrorContains(t, importer.Run(t.Context(), follow), "the changes have been compacted")
}

// A write is also reported if it happens while the import waits for an
// unavailable cluster.
func TestWritesDuringTheCutOver(t *testing.T) {
	source := metaetcdtest.Plain(t, metaetcdtest.WithUnsafeNoFsync()).Client(t)
	target := sealing(t, func() {
		_, err := source.Put(t.Context(), "/late", "")
		require.NoError(t, err)
	})
	cut := make(chan struct{})
	close(cut)
	err := importer.Run(t.Context(), importer.Config{Source: source, Name: "an etcd", Target: target, CutOver: cut, Out: io.Discard})
	require.ErrorContains(t, err, `lacks the change: PUT of the key "/late"`)
}
