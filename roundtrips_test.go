package metaetcd_test

import (
	"context"
	"fmt"
	"net"
	"slices"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
	"google.golang.org/grpc"
	"google.golang.org/grpc/test/bufconn"

	"github.com/metaetcd/metaetcd"
	"github.com/metaetcd/metaetcd/internal/testutil/etcdfake"
)

// roundTrip is the latency of a distantNetwork. In a synctest bubble nothing else
// takes time, so a duration counts sequential round trips on any machine.
const roundTrip = 20 * time.Millisecond

// distantNetwork has in-memory etcd servers that are one roundTrip away.
type distantNetwork struct {
	t       *testing.T
	servers map[string]*bufconn.Listener // by address
	dialing sync.Mutex                   // see https://go.dev/issue/78156
}

func (n *distantNetwork) start(name string, servers int) metaetcd.ClusterConfig {
	cluster, store := metaetcd.ClusterConfig{Name: name}, etcdfake.New(uint64(len(n.servers)+1))
	store.SetVersion("3.7.0")
	for i := range servers {
		address := fmt.Sprintf("%s-%d.invalid:2379", name, i)
		n.servers[address] = bufconn.Listen(1 << 16)
		n.t.Cleanup(store.Serve(n.servers[address], nil))
		cluster.Endpoints = append(cluster.Endpoints, address)
	}
	return cluster
}

func (n *distantNetwork) dial(ctx context.Context, address string) (net.Conn, error) {
	n.dialing.Lock()
	defer n.dialing.Unlock()
	server, err := n.servers[address].DialContext(ctx)
	if err != nil {
		return nil, err
	}
	near, far := net.Pipe()
	go carry(server, far)
	go carry(far, server)
	return distinctConn{near, &net.TCPAddr{}}, nil
}

// distinctConn has a local address of its own, like a real connection.
type distinctConn struct {
	net.Conn
	local net.Addr
}

func (c distinctConn) LocalAddr() net.Addr { return c.local }

// carry copies bytes, each after half a round trip.
func carry(to, from net.Conn) {
	type packet struct {
		due  time.Time
		data []byte
	}
	inFlight := make(chan packet, 256)
	defer close(inFlight)
	go func() {
		for p := range inFlight {
			time.Sleep(time.Until(p.due))
			_, _ = to.Write(p.data)
		}
		_ = to.Close()
	}()
	for buf := make([]byte, 1<<14); ; {
		n, err := from.Read(buf)
		if err != nil {
			return
		}
		inFlight <- packet{time.Now().Add(roundTrip / 2), slices.Clone(buf[:n])}
	}
}

// The count includes the handshake of HTTP/2, but not those of TCP and TLS.
func TestRoundTripsOfConnect(t *testing.T) {
	const limit = 29 // docs/performance.md has the count
	for _, size := range []struct{ members, servers int }{{1, 1}, {8, 1}, {1, 3}, {8, 3}, {3, 5}} {
		t.Run(fmt.Sprintf("members=%d,servers=%d", size.members, size.servers), func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				t.Cleanup(func() { time.Sleep(time.Minute) }) // for the last packets
				network := &distantNetwork{t: t, servers: map[string]*bufconn.Listener{}}
				cfg := &metaetcd.ConnConfig{
					Coordinator: network.start("coordinator", size.servers),
					DialOptions: []grpc.DialOption{grpc.WithContextDialer(network.dial)},
				}
				cfg.Sharding.Slots = 16
				for i := range size.members {
					cfg.Members = append(cfg.Members, network.start(fmt.Sprint("member", i), size.servers))
				}
				creator, err := metaetcd.ConnectConfig(bounded(t), cfg)
				require.NoError(t, err)
				for i := range 20 {
					_, err := creator.Put(bounded(t), fmt.Sprint("/k", i), "v")
					require.NoError(t, err)
				}
				require.NoError(t, creator.Close())

				began := time.Now()
				c, err := metaetcd.ConnectConfig(bounded(t), cfg)
				require.NoError(t, err)
				defer c.Close()
				trips := float64(time.Since(began)) / float64(roundTrip)
				t.Logf("%.1f round trips", trips)
				require.LessOrEqual(t, trips, float64(limit))
			})
		})
	}
}
