package metaetcdtest_test

import (
	"context"
	"errors"
	"io"
	"net"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"go.etcd.io/etcd/server/v3/embed"
	"go.uber.org/zap"
	"go.uber.org/zap/zapcore"
	"google.golang.org/grpc"

	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/metaetcd/metaetcd/metaetcdtest"
)

const (
	// hung is how long a request must block for the node to count as cut off.
	hung = 300 * time.Millisecond
	// waitTimeout limits waits that must succeed.
	waitTimeout = time.Minute
)

func newNode(t *testing.T) *metaetcdtest.Node {
	t.Helper()
	return metaetcdtest.Plain(t, metaetcdtest.WithUnsafeNoFsync())
}

func put(ctx context.Context, cli *clientv3.Client, timeout time.Duration) error {
	ctx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	_, err := cli.Put(ctx, "k", "v")
	return err
}

// drain reads a connection to its end and returns why it ended.
func drain(conn net.Conn) error {
	_ = conn.SetReadDeadline(time.Now().Add(waitTimeout))
	_, err := io.Copy(io.Discard, conn)
	return errors.Join(err, conn.Close())
}

func identity(t *testing.T, cli *clientv3.Client) (clusterID, memberID uint64) {
	t.Helper()
	resp, err := cli.Get(t.Context(), "k")
	require.NoError(t, err)
	return resp.Header.ClusterId, resp.Header.MemberId
}

func TestRestartKeepsDataAndIdentity(t *testing.T) {
	n := newNode(t)
	cli := n.Client(t)
	require.NoError(t, put(t.Context(), cli, waitTimeout))
	cluster, member := identity(t, cli)
	endpoint := n.Endpoint()

	n.Stop()
	require.Error(t, put(t.Context(), cli, hung), "a stopped node responded")
	n.Start()

	resp, err := cli.Get(t.Context(), "k")
	require.NoError(t, err)
	require.Len(t, resp.Kvs, 1)
	require.Equal(t, endpoint, n.Endpoint())
	againCluster, againMember := identity(t, cli)
	require.Equal(t, cluster, againCluster)
	require.Equal(t, member, againMember)
}

func TestWipeKeepsOnlyIdentity(t *testing.T) {
	n := newNode(t)
	cli := n.Client(t)
	require.NoError(t, put(t.Context(), cli, waitTimeout))
	cluster, _ := identity(t, cli)

	n.Stop()
	n.Wipe()
	n.Start()

	resp, err := cli.Get(t.Context(), "k")
	require.NoError(t, err)
	require.Empty(t, resp.Kvs)
	require.EqualValues(t, 1, resp.Header.Revision)
	require.Equal(t, cluster, resp.Header.ClusterId)
}

func TestNodesAreDifferentClusters(t *testing.T) {
	a, _ := identity(t, newNode(t).Client(t))
	b, _ := identity(t, newNode(t).Client(t))
	require.NotEqual(t, a, b)
}

// etcd waits five seconds for open watches when it is closed. So they must end first.
func TestStopEndsWatchesAtOnce(t *testing.T) {
	var open, atClose atomic.Int32
	atClose.Store(-1)
	count := func(server any, stream grpc.ServerStream, _ *grpc.StreamServerInfo, handler grpc.StreamHandler) error {
		open.Add(1)
		defer open.Add(-1)
		return handler(server, stream)
	}
	onLog := func(e zapcore.Entry) error {
		if e.Message == "closing etcd server" {
			assert.Eventually(t, func() bool { return open.Load() == 0 }, waitTimeout, time.Millisecond)
			atClose.Store(open.Load())
		}
		return nil
	}
	discard := zapcore.NewCore(zapcore.NewJSONEncoder(zapcore.EncoderConfig{}), zapcore.AddSync(io.Discard), zap.InfoLevel)
	n := metaetcdtest.Plain(t, metaetcdtest.WithUnsafeNoFsync(), metaetcdtest.WithEtcdConfig(func(cfg *embed.Config) {
		cfg.ZapLoggerBuilder = embed.NewZapLoggerBuilder(zap.New(zapcore.RegisterHooks(discard, onLog)))
		cfg.GRPCAdditionalServerOptions = []grpc.ServerOption{grpc.ChainStreamInterceptor(count)}
	}))
	for _, cli := range []*clientv3.Client{n.Client(t), n.DirectClient(t)} {
		created := <-cli.Watch(t.Context(), "k", clientv3.WithCreatedNotify())
		require.True(t, created.Created)
	}
	require.EqualValues(t, 2, open.Load())
	n.Stop()
	require.Zero(t, atClose.Load(), "an open watch held the server up")
}

func TestDelay(t *testing.T) {
	n := newNode(t)
	cli, direct := n.Client(t), n.DirectClient(t)
	require.NoError(t, put(t.Context(), cli, waitTimeout))
	require.NoError(t, put(t.Context(), direct, waitTimeout))

	const delay = 200 * time.Millisecond
	n.Delay(delay)
	start := time.Now()
	require.NoError(t, put(t.Context(), cli, waitTimeout))
	require.GreaterOrEqual(t, time.Since(start), 2*delay)

	n.Delay(time.Hour)
	require.NoError(t, put(t.Context(), direct, waitTimeout), "the direct client went through the proxy")

	n.Delay(0)
	require.NoError(t, put(t.Context(), n.Client(t), waitTimeout))
}

func TestCutHangsAndHealDelivers(t *testing.T) {
	n := newNode(t)
	cli, direct := n.Client(t), n.DirectClient(t)
	require.NoError(t, put(t.Context(), cli, waitTimeout))
	watch := cli.Watch(t.Context(), "k")
	require.NoError(t, put(t.Context(), cli, waitTimeout))
	<-watch

	n.Cut()
	require.ErrorIs(t, put(t.Context(), cli, hung), context.DeadlineExceeded)
	require.ErrorIs(t, put(t.Context(), n.Client(t), hung), context.DeadlineExceeded, "a new connection got through")
	require.NoError(t, put(t.Context(), direct, waitTimeout))
	result := make(chan error, 1)
	go func() { result <- put(context.Background(), cli, waitTimeout) }()
	select {
	case resp := <-watch:
		t.Fatalf("a watch response passed the cut: %v", resp)
	case <-time.After(hung):
	}

	n.Heal()
	require.NoError(t, <-result)
	require.NotEmpty(t, (<-watch).Events)
}

func TestRefuseResetsAndHealAccepts(t *testing.T) {
	n := newNode(t)
	cli := n.Client(t)
	require.NoError(t, put(t.Context(), cli, waitTimeout))
	addr := n.Endpoint()
	open, err := net.Dial("tcp", addr)
	require.NoError(t, err)

	n.Refuse()
	// Check the sockets directly, because gRPC may redial until the request's
	// context ends.
	require.ErrorIs(t, drain(open), syscall.ECONNRESET)
	late, err := net.Dial("tcp", addr)
	if err == nil {
		err = drain(late)
	}
	require.ErrorIs(t, err, syscall.ECONNRESET)
	require.Error(t, put(t.Context(), cli, hung))

	n.Heal()
	require.Eventually(t, func() bool { return put(t.Context(), cli, 5*time.Second) == nil }, waitTimeout, 10*time.Millisecond)
}

func TestLeaderMoves(t *testing.T) {
	n := metaetcdtest.Plain(t, metaetcdtest.WithServers(3), metaetcdtest.WithUnsafeNoFsync())
	require.Len(t, n.Endpoints(), 3)
	cli := n.Client(t)
	require.NoError(t, put(t.Context(), cli, waitTimeout))

	var old int
	require.Eventually(t, func() bool { old = n.Leader(); return old >= 0 }, waitTimeout, 10*time.Millisecond)
	n.StopServer(old)
	require.Eventually(t, func() bool {
		return n.Leader() != old && put(t.Context(), cli, 5*time.Second) == nil
	}, waitTimeout, 50*time.Millisecond)
	n.StartServer(old)
}
