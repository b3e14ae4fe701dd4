package metaetcd_test

import (
	"context"
	"log"
	"os"
	"sync"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/goleak"
	"google.golang.org/protobuf/proto"

	"github.com/metaetcd/metaetcd"
	"github.com/metaetcd/metaetcd/internal/testutil/etcdfake"
)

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
