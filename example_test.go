package metaetcd_test

import (
	"context"
	"errors"
	"fmt"
	"log"
	"net"
	"os"
	"sync"
	"testing"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/concurrency"
	"go.uber.org/goleak"
	"go.uber.org/zap"
	"google.golang.org/grpc"
	"google.golang.org/protobuf/proto"

	"github.com/metaetcd/metaetcd"
	"github.com/metaetcd/metaetcd/internal/testutil/etcdfake"
)

// This is the program from the README.
func Example() {
	ctx := context.Background()
	c, err := metaetcd.New(ctx, metaetcd.Config{
		Coordinator: dial("127.0.0.1:2379"),
		Members:     []metaetcd.Member{{Name: "ash", Client: dial("127.0.0.1:3379")}, {Name: "birch", Client: dial("127.0.0.1:4379")}},
	})
	check(err)
	defer c.Close()
	_, err = c.Put(ctx, "/greeting", "hello")
	check(err)
	list, err := c.Get(ctx, "/", clientv3.WithPrefix())
	check(err)
	for _, kv := range list.Kvs {
		fmt.Printf("%s = %s\n", kv.Key, kv.Value)
	}
	// Output: /greeting = hello
}

// The first New creates the meta cluster. Later calls, in any process, must
// name the same members.
func ExampleNew() {
	cfg := metaetcd.Config{
		Coordinator: dial("127.0.0.1:2379"),
		Members:     []metaetcd.Member{{Name: "ash", Client: dial("127.0.0.1:3379")}, {Name: "birch", Client: dial("127.0.0.1:4379")}},
	}
	// New waits for unavailable clusters until the deadline.
	ctx, cancel := context.WithTimeout(context.Background(), time.Minute)
	defer cancel()
	c, err := metaetcd.New(ctx, cfg)
	check(err)
	defer c.Close()

	cfg.Members = cfg.Members[:1]
	_, err = metaetcd.New(ctx, cfg)
	fmt.Println(err)
	// Output: metaetcd: member birch: the member is missing from the configuration: want [ash birch]: got [ash]
}

// Only Coordinator and Members are required.
func ExampleConfig() {
	registry := prometheus.NewRegistry()
	c, err := metaetcd.New(ctx, metaetcd.Config{
		Coordinator:   dial("127.0.0.1:2379"),
		Members:       []metaetcd.Member{{Name: "ash", Client: dial("127.0.0.1:3379")}},
		Sharding:      metaetcd.Sharding{Segments: 2},
		Logger:        zap.NewNop(),
		Metrics:       registry,
		MemberTimeout: 5 * time.Second, // for distant members
	})
	check(err)
	defer c.Close()

	families, err := registry.Gather()
	check(err)
	for _, f := range families {
		if f.GetName() == "metaetcd_watchers" {
			fmt.Println(f.GetName(), f.GetMetric()[0].GetGauge().GetValue())
		}
	}
	// Output: metaetcd_watchers 0
}

// Keys that share their first two segments live on one member, so lists and
// transactions within that prefix need no other. The sharding cannot change
// once the meta cluster is created.
func ExampleSharding() {
	cfg := metaetcd.Config{
		Coordinator: dial("127.0.0.1:2379"),
		Members:     []metaetcd.Member{{Name: "ash", Client: dial("127.0.0.1:3379")}, {Name: "birch", Client: dial("127.0.0.1:4379")}},
		Sharding:    metaetcd.Sharding{Segments: 2}, // places "/pods/default/web" by "/pods/"
	}
	c, err := metaetcd.New(ctx, cfg)
	check(err)
	check(c.Close())

	cfg.Sharding.Segments = 3
	_, err = metaetcd.New(ctx, cfg)
	fmt.Println(errors.Is(err, metaetcd.ErrSharding))
	// Output: true
}

// Install makes the meta cluster available to code that takes a
// *clientv3.Client, such as etcd's concurrency package.
func ExampleClient_Install() {
	c := open()
	defer c.Close()
	cli := dial("127.0.0.1:3379") // Endpoints, Status and the rest still refer to this server.
	defer cli.Close()
	c.Install(cli)

	session, err := concurrency.NewSession(cli)
	check(err)
	defer func() { check(session.Close()) }()
	mutex := concurrency.NewMutex(session, "/locks/printer")
	check(mutex.Lock(ctx))
	held, err := c.Get(ctx, "/locks/printer/", clientv3.WithPrefix())
	check(err)
	fmt.Println("holders:", held.Count)
	check(mutex.Unlock(ctx))
	// Output: holders: 1
}

// Register turns a gRPC server into a proxy for etcd clients in any language.
func ExampleClient_Register() {
	c := open()
	defer c.Close()
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	check(err)
	server := grpc.NewServer()
	c.Register(server)
	served := make(chan error)
	go func() { served <- server.Serve(listener) }()

	cli, err := clientv3.New(clientv3.Config{Endpoints: []string{listener.Addr().String()}})
	check(err)
	_, err = cli.Put(ctx, "/through", "the proxy")
	check(err)
	check(cli.Close())
	server.Stop()
	check(<-served)

	resp, err := c.Get(ctx, "/through")
	check(err)
	fmt.Println(string(resp.Kvs[0].Value))
	// Output: the proxy
}

// Health names each cluster that has a problem. Give it a deadline.
func ExampleClient_Health() {
	ash := dial("127.0.0.1:3379")
	c, err := metaetcd.New(ctx, metaetcd.Config{Coordinator: dial("127.0.0.1:2379"), Members: []metaetcd.Member{{Name: "ash", Client: ash}}})
	check(err)
	defer c.Close()
	fmt.Println("at first:", c.Health(ctx))

	etcds[ash].SetDown(true)
	defer etcds[ash].SetDown(false)
	soon, cancel := context.WithTimeout(ctx, time.Second)
	defer cancel()
	if memberErr, ok := errors.AsType[*metaetcd.MemberError](c.Health(soon)); ok {
		fmt.Println("later:", memberErr.Member)
	}
	// Output:
	// at first: <nil>
	// later: ash
}

// Close the Client before the etcd clients that it uses.
func ExampleClient_Close() {
	c := open()
	check(c.Close())
	_, err := c.Put(ctx, "/late", "x")
	fmt.Println(errors.Is(err, metaetcd.ErrClosed))
	// Output: true
}

// Reads at the same revision form a consistent snapshot, across any number of
// calls.
func ExampleClient_Revision() {
	c := open()
	defer c.Close()
	_, err := c.Put(ctx, "/left", "1")
	check(err)
	_, err = c.Put(ctx, "/right", "1")
	check(err)

	rev, err := c.Revision(ctx)
	check(err)
	_, err = c.Txn(ctx).Then(clientv3.OpPut("/left", "2"), clientv3.OpPut("/right", "2")).Commit()
	check(err)
	for _, key := range []string{"/left", "/right"} {
		resp, err := c.Get(ctx, key, clientv3.WithRev(rev))
		check(err)
		fmt.Println(key, string(resp.Kvs[0].Value))
	}
	// Output:
	// /left 1
	// /right 1
}

// A linearizable list waits until the closed revision covers earlier writes.
func ExampleClient_ClosedRevision() {
	c := open()
	defer c.Close()
	put, err := c.Put(ctx, "/k", "v")
	check(err)
	_, err = c.Get(ctx, "/", clientv3.WithPrefix())
	check(err)
	fmt.Println(c.ClosedRevision() >= put.Header.Revision)
	// Output: true
}

// Kind says what is wrong, and the other fields give the details.
func ExampleTopologyError() {
	clock, ash := dial("127.0.0.1:2379"), dial("127.0.0.1:3379")
	c, err := metaetcd.New(ctx, metaetcd.Config{Coordinator: clock, Members: []metaetcd.Member{{Name: "ash", Client: ash}}})
	check(err)
	check(c.Close())

	_, err = metaetcd.New(ctx, metaetcd.Config{Coordinator: clock, Members: []metaetcd.Member{{Name: "oak", Client: ash}}})
	if topologyErr, ok := errors.AsType[*metaetcd.TopologyError](err); ok {
		fmt.Println(errors.Is(err, metaetcd.ErrRenamedMember), topologyErr.Member, topologyErr.Want)
	}
	// Output: true oak ash
}

// A full member rejects writes. The error names the member and wraps etcd's
// error.
func ExampleMemberError() {
	ash := dial("127.0.0.1:3379")
	c, err := metaetcd.New(ctx, metaetcd.Config{Coordinator: dial("127.0.0.1:2379"), Members: []metaetcd.Member{{Name: "ash", Client: ash}}})
	check(err)
	defer c.Close()
	full := etcds[ash]
	full.set(func() { full.full = true })
	defer full.set(func() { full.full = false })

	_, err = c.Put(ctx, "/k", "v")
	if e, ok := errors.AsType[*metaetcd.MemberError](err); ok {
		fmt.Println(e.Member, errors.Is(err, rpctypes.ErrNoSpace))
	}
	// Output: ash true
}

// Another program writes directly to a member while no client is running. The
// member is unavailable until `metaetcd repair` has undone that.
func ExampleForeignKeyError() {
	ash := dial("127.0.0.1:3379")
	cfg := metaetcd.Config{Coordinator: dial("127.0.0.1:2379"), Members: []metaetcd.Member{{Name: "ash", Client: ash}}}
	c, err := metaetcd.New(ctx, cfg)
	check(err)
	check(c.Close())
	_, err = ash.Put(ctx, "/counter", "\x00\x00\x00\x00\x00\x00\x00\x07")
	check(err)

	c, err = metaetcd.New(ctx, cfg)
	check(err)
	defer c.Close()
	if foreign, ok := errors.AsType[*metaetcd.ForeignKeyError](c.Health(ctx)); ok {
		fmt.Printf("repair %s on %s\n", foreign.Key, foreign.Member)
	}
	// Output: repair /counter on ash
}

// The coordinator's endpoints now lead to a different etcd cluster.
func ExampleWrongCoordinatorError() {
	clock := dial("127.0.0.1:2379")
	c, err := metaetcd.New(ctx, metaetcd.Config{Coordinator: clock, Members: []metaetcd.Member{{Name: "ash", Client: dial("127.0.0.1:3379")}}})
	check(err)
	defer c.Close()
	moved := etcds[clock]
	moved.set(func() { moved.other = 12345 })

	_, err = c.Revision(ctx)
	if wrong, ok := errors.AsType[*metaetcd.WrongCoordinatorError](err); ok {
		fmt.Println(wrong.Got)
	}
	// Output: 12345
}

// A backup of another meta cluster's coordinator is restored on this one by
// mistake.
func ExampleForeignCoordinatorError() {
	clock, another := dial("127.0.0.1:2379"), dial("127.0.0.1:5379")
	c, err := metaetcd.New(ctx, metaetcd.Config{Coordinator: clock, Members: []metaetcd.Member{{Name: "ash", Client: dial("127.0.0.1:3379")}}})
	check(err)
	defer c.Close()
	other, err := metaetcd.New(ctx, metaetcd.Config{Coordinator: another, Members: []metaetcd.Member{{Name: "oak", Client: dial("127.0.0.1:4379")}}})
	check(err)
	check(other.Close())
	etcds[clock].Restore(etcds[another].Save())

	_, err = c.Revision(ctx)
	_, ok := errors.AsType[*metaetcd.ForeignCoordinatorError](err)
	fmt.Println(ok)
	// Output: true
}

// Keys that begin with byte 0 are reserved.
func Example_reservedKey() {
	c := open()
	defer c.Close()
	_, err := c.Put(ctx, "\x00mine", "v")
	fmt.Println(errors.Is(err, metaetcd.ErrReservedKey))
	// Output: true
}

// The client is closed while a write is in flight to a member that does not
// respond.
func Example_unknownOutcome() {
	ash := dial("127.0.0.1:3379")
	c, err := metaetcd.New(ctx, metaetcd.Config{Coordinator: dial("127.0.0.1:2379"), Members: []metaetcd.Member{{Name: "ash", Client: ash}}})
	check(err)
	silent := etcds[ash]
	silent.set(func() { silent.held = true })

	ended := make(chan error)
	go func() {
		_, err := c.Put(ctx, "/k", "v")
		ended <- err
	}()
	<-silent.writeHeld
	check(c.Close())
	fmt.Println(errors.Is(<-ended, metaetcd.ErrUnknownOutcome))
	// Output: true
}

// The examples run on in-memory etcd servers. In a real program, dial would
// call clientv3.New instead. The examples of errors also use the type
// etcd to inject faults.

var ctx = context.Background()

// dial starts an in-memory etcd cluster and returns a client for it. It ignores
// the endpoint.
func dial(_ string) *clientv3.Client {
	e := &etcd{Server: etcdfake.New(uint64(len(etcds) + 1)), writeHeld: make(chan struct{}, 1)}
	cli, stop, err := e.Dial(e.intercept)
	check(err)
	etcds[cli], cleanups = e, append(cleanups, stop)
	return cli
}

// relocate returns a client that reaches the same cluster at another address.
func relocate(old *clientv3.Client, address string) *clientv3.Client {
	network := &etcdfake.Network{}
	network.Point(address, etcds[old].Server)
	cli, err := network.Client("http://" + address)
	check(err)
	cleanups = append(cleanups, func() {
		_ = cli.Close()
		network.Close()
	})
	return cli
}

// open creates and opens a meta cluster with two members.
func open() *metaetcd.Client {
	c, err := metaetcd.New(ctx, metaetcd.Config{
		Coordinator: dial("127.0.0.1:2379"),
		Members:     []metaetcd.Member{{Name: "ash", Client: dial("127.0.0.1:3379")}, {Name: "birch", Client: dial("127.0.0.1:4379")}},
	})
	check(err)
	return c
}

func check(err error) {
	if err != nil {
		log.Fatal(err)
	}
}

// etcd is an in-memory cluster with fault injection.
type etcd struct {
	*etcdfake.Server
	writeHeld chan struct{} // signaled when a write is held

	mu    sync.Mutex
	full  bool   // writes fail with ErrNoSpace
	held  bool   // writes get no response
	other uint64 // if not 0, the cluster ID in responses
}

var (
	etcds    = map[*clientv3.Client]*etcd{} // by client
	cleanups []func()                       // stop the servers and clients
)

func (e *etcd) set(change func()) {
	e.mu.Lock()
	defer e.mu.Unlock()
	change()
}

// intercept applies the faults to each KV request.
func (e *etcd) intercept(ctx context.Context, req proto.Message, do func() (proto.Message, error)) (proto.Message, error) {
	e.mu.Lock()
	full, held, other := e.full, e.held, e.other
	e.mu.Unlock()
	switch {
	case full && etcdfake.Writes(req):
		return nil, rpctypes.ErrGRPCNoSpace
	case held && etcdfake.Writes(req):
		select {
		case e.writeHeld <- struct{}{}:
		default:
		}
		<-ctx.Done()
		return nil, ctx.Err()
	}
	resp, err := do()
	if withHeader, ok := resp.(interface{ GetHeader() *pb.ResponseHeader }); ok && other != 0 {
		withHeader.GetHeader().ClusterId = other
	}
	return resp, err
}

func TestMain(m *testing.M) {
	code := m.Run()
	for _, end := range cleanups {
		end()
	}
	if err := goleak.Find(); err != nil && code == 0 {
		log.Println(err)
		code = 1
	}
	os.Exit(code)
}
