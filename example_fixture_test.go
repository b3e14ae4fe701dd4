package metaetcd_test

import (
	"context"
	"fmt"
	"log"
	"net"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/goleak"
	"go.uber.org/zap"
	"google.golang.org/protobuf/proto"

	"github.com/metaetcd/metaetcd"
	"github.com/metaetcd/metaetcd/internal/testutil/etcdfake"
)

// The examples run on in-memory etcd servers that listen on loopback. The examples
// of errors inject faults into them.

var (
	ctx = context.Background()

	etcds    = map[string]*etcd{} // the latest of each name
	started  uint64               // how many there have been
	cleanups []func()             // run after the last example
)

// configFile starts a coordinator and the members ash and birch. It returns the
// path of a file that names them, and has the given lines too.
func configFile(lines ...string) string {
	text := fmt.Sprintf("coordinator: {endpoints: [%q]}\nmembers:\n", start("coordinator").listen())
	for _, name := range []string{"ash", "birch"} {
		text += fmt.Sprintf("  - {name: %s, endpoints: [%q]}\n", name, start(name).listen())
	}
	if !strings.Contains(strings.Join(lines, ""), "slots:") {
		text += fewSlots + "\n"
	}
	dir, err := os.MkdirTemp("", "metaetcd-example-")
	check(err)
	cleanups = append(cleanups, func() { _ = os.RemoveAll(dir) })
	path := filepath.Join(dir, "metaetcd.yaml")
	check(os.WriteFile(path, []byte(text+strings.Join(lines, "\n")), 0o600))
	return path
}

// fewSlots is the default of configFile, because creating a meta cluster writes
// each slot.
const fewSlots = "slots: 16"

// allOnAsh is a line for configFile that places every key on one member.
const allOnAsh = "placement: [{members: [ash]}]"

// connect creates a meta cluster with the members ash and birch.
func connect() *metaetcd.Client {
	c, err := metaetcd.Connect(ctx, configFile())
	check(err)
	return c
}

// newEtcd starts an empty etcd, and returns a client for it.
func newEtcd(name string) *clientv3.Client { return start(name).client() }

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

func start(name string) *etcd {
	started++
	etcds[name] = &etcd{Server: etcdfake.New(started), writeHeld: make(chan struct{}, 1)}
	return etcds[name]
}

// listen makes e listen at one more address, and returns its URL.
func (e *etcd) listen() string {
	listener, err := new(net.ListenConfig).Listen(ctx, "tcp", "127.0.0.1:0")
	check(err)
	cleanups = append(cleanups, e.Serve(listener, e.intercept))
	return "http://" + listener.Addr().String()
}

// client returns a client that reaches e at a new address.
func (e *etcd) client() *clientv3.Client {
	cli, err := clientv3.New(clientv3.Config{Endpoints: []string{e.listen()}, Logger: zap.NewNop()})
	check(err)
	cleanups = append(cleanups, func() { _ = cli.Close() })
	return cli
}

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
	// Example reads metaetcd.yaml from the working directory.
	check(os.Chdir(filepath.Dir(configFile())))
	code := m.Run()
	for _, end := range slices.Backward(cleanups) {
		end()
	}
	if err := goleak.Find(); err != nil && code == 0 {
		log.Println(err)
		code = 1
	}
	os.Exit(code)
}
