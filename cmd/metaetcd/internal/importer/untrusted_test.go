package importer_test

import (
	"context"
	"fmt"
	"io"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc"

	"github.com/metaetcd/metaetcd/cmd/metaetcd/internal/importer"
	"github.com/metaetcd/metaetcd/metaetcdtest"
)

// lyingStream is a watch stream that reports progress in place of the events of
// keys below /hidden/.
type lyingStream struct{ grpc.ClientStream }

func (s lyingStream) RecvMsg(m any) error {
	err := s.ClientStream.RecvMsg(m)
	if resp, ok := m.(*pb.WatchResponse); ok && err == nil {
		events := resp.Events
		resp.Events = nil
		for _, e := range events {
			if !strings.HasPrefix(string(e.Kv.Key), "/hidden/") {
				resp.Events = append(resp.Events, e)
			}
		}
	}
	return err
}

func lyingSource(t *testing.T) *clientv3.Client {
	lie := func(
		ctx context.Context, desc *grpc.StreamDesc, cc *grpc.ClientConn, method string, open grpc.Streamer, opts ...grpc.CallOption,
	) (grpc.ClientStream, error) {
		stream, err := open(ctx, desc, cc, method, opts...)
		if err != nil || method != pb.Watch_Watch_FullMethodName {
			return stream, err
		}
		return lyingStream{stream}, nil
	}
	return metaetcdtest.Plain(t, metaetcdtest.WithUnsafeNoFsync(), metaetcdtest.WithClientConfig(func(cfg *clientv3.Config) {
		cfg.DialOptions = append(cfg.DialOptions, grpc.WithChainStreamInterceptor(lie))
	})).Client(t)
}

// script is an importer's output. When the importer prints the text of the next
// step, it waits while that step runs.
type script struct {
	output
	steps []step
}

type step struct {
	text string
	do   func()
}

func (s *script) Write(b []byte) (int, error) {
	if len(s.steps) > 0 && strings.Contains(string(b), s.steps[0].text) {
		do := s.steps[0].do
		s.steps = s.steps[1:]
		do()
	}
	return s.output.Write(b)
}

// run imports with the given steps, all of which must happen.
func (s *script) run(t *testing.T, cfg importer.Config) {
	t.Helper()
	ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
	defer cancel()
	cfg.Name, cfg.Out = "an etcd", s
	require.NoError(t, importer.Run(ctx, cfg), "%s", s)
	require.Empty(t, s.steps, "%s", s)
}

func apply(t *testing.T, cli *clientv3.Client, ops ...clientv3.Op) (revision int64) {
	t.Helper()
	for _, op := range ops {
		resp, err := cli.Txn(t.Context()).Then(op).Commit()
		require.NoError(t, err)
		revision = resp.Header.Revision
	}
	return revision
}

func closed() <-chan struct{} {
	c := make(chan struct{})
	close(c)
	return c
}

// When the import tells clients to switch, the meta cluster has every key,
// whatever the source's watch has said.
func TestCutOverTrustsNoWatch(t *testing.T) {
	t.Parallel()
	put, del := clientv3.OpPut, clientv3.OpDelete
	for name, ops := range map[string][]clientv3.Op{
		"progress ahead of events": {put("/seen", ""), put("/hidden/new", ""), put("/hidden/changed", "2"), del("/hidden/deleted")},
		"events omitted":           {put("/hidden/changed", "2"), put("/seen", "")},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			source, cluster := lyingSource(t), metaetcdtest.New(t, 1, metaetcdtest.WithUnsafeNoFsync())
			apply(t, source, put("/hidden/changed", "1"), put("/hidden/deleted", ""))
			s := &script{steps: []step{
				{"press Enter", func() { apply(t, source, ops...) }},
				{"clients can switch", func() { require.Equal(t, pairs(t, source, 0), pairs(t, cluster.Client(t), 0)) }},
			}}
			s.run(t, importer.Config{Source: source, Target: cluster.Config(), CutOver: closed()})
		})
	}
}

// A write during the last comparison delays the cutover, and is not lost.
func TestWriteDuringTheLastComparison(t *testing.T) {
	t.Parallel()
	source := metaetcdtest.Plain(t, metaetcdtest.WithUnsafeNoFsync()).Client(t)
	cluster := metaetcdtest.New(t, 1, metaetcdtest.WithUnsafeNoFsync())
	s := &script{steps: []step{
		{"cutting over", func() {}},
		{"verified", func() { apply(t, source, clientv3.OpPut("/late", "")) }},
		{"clients can switch", func() { require.Contains(t, pairs(t, cluster.Client(t), 0), "/late") }},
	}}
	s.run(t, importer.Config{Source: source, Target: cluster.Config(), CutOver: closed()})
}

// A write after the cutover is found even if the source's watch hides it. The
// expiry of a lease is no write.
func TestHiddenWritesAfterTheCutOver(t *testing.T) {
	t.Parallel()
	source := lyingSource(t)
	lease, err := source.Grant(t.Context(), shortTTL)
	require.NoError(t, err)
	leased := clientv3.WithLease(lease.ID)
	apply(t, source, clientv3.OpPut("/hidden/a", "", leased), clientv3.OpPut("/hidden/b", ""), clientv3.OpPut("/hidden/c", "", leased))
	cfg := importer.Config{Source: source, Name: "an etcd", Target: metaetcdtest.New(t, 1, metaetcdtest.WithUnsafeNoFsync()).Config(), Out: io.Discard}
	ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
	defer cancel()
	require.NoError(t, importer.Run(ctx, cfg))

	cfg.CutOver = closed()
	_, err = source.Revoke(ctx, lease.ID)
	require.NoError(t, err)
	require.NoError(t, importer.Run(ctx, cfg))
	// The events of /seen make the importer notice the gap without waiting.
	apply(t, source, clientv3.OpPut("/seen", ""), clientv3.OpDelete("/seen"), clientv3.OpDelete("/hidden/b"))
	require.ErrorContains(t, importer.Run(ctx, cfg), `DELETE of the key "/hidden/b"`)
	revision := apply(t, source, clientv3.OpPut("/hidden/0", ""))
	require.ErrorContains(t, importer.Run(ctx, cfg), fmt.Sprintf(`PUT of the key "/hidden/0" at revision %d`, revision))
}

// The import continues at a newer revision if the source compacts the one that
// it is copying.
func TestSourceCompactsDuringTheCopy(t *testing.T) {
	t.Parallel()
	var source *clientv3.Client
	compact := sync.OnceFunc(func() {
		resp, err := source.Delete(t.Context(), key(0))
		if assert.NoError(t, err) {
			_, err = source.Compact(t.Context(), resp.Header.Revision)
			assert.NoError(t, err)
		}
	})
	onSecondPage := func(ctx context.Context, method string, req, reply any, cc *grpc.ClientConn, invoke grpc.UnaryInvoker, opts ...grpc.CallOption) error {
		if r, ok := req.(*pb.RangeRequest); ok && r.Revision > 0 && r.Key[0] == '/' {
			compact()
		}
		return invoke(ctx, method, req, reply, cc, opts...)
	}
	source = metaetcdtest.Plain(t, metaetcdtest.WithUnsafeNoFsync(), metaetcdtest.WithClientConfig(func(cfg *clientv3.Config) {
		cfg.DialOptions = append(cfg.DialOptions, grpc.WithChainUnaryInterceptor(onSecondPage))
	})).Client(t)
	fillSource(t, source, 100)
	cluster := metaetcdtest.New(t, 1, metaetcdtest.WithUnsafeNoFsync())
	s := &script{steps: []step{{"comparing everything again", func() {}}}}
	s.run(t, importer.Config{Source: source, Target: cluster.Config()})
	require.Equal(t, pairs(t, source, 0), pairs(t, cluster.Client(t), 0))
}
