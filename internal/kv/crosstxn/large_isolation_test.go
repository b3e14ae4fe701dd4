package crosstxn_test

import (
	"bytes"
	"context"
	"fmt"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/protobuf/proto"

	"github.com/metaetcd/metaetcd/internal/engine"
	"github.com/metaetcd/metaetcd/internal/etcd/request"
	"github.com/metaetcd/metaetcd/internal/keyspace"
	"github.com/metaetcd/metaetcd/internal/testutil/etcdfake"
	"github.com/metaetcd/metaetcd/internal/testutil/fakemeta"
	"github.com/metaetcd/metaetcd/internal/testutil/kvtest"
)

// largeTxnSlots is how many slots a transaction writes on each of the members 1
// and 2. One such transaction locks slots, and a batch of two whole members.
const largeTxnSlots = 30

// isolationCluster has three members. No two of its keys share a slot.
type isolationCluster struct {
	*fakemeta.Cluster
	process *engine.Engine
	unused  [3][]string // keys, by member
}

func newIsolationCluster(t *testing.T) *isolationCluster {
	c := &isolationCluster{Cluster: fakemeta.New(t, 3)}
	c.Slots = 512
	ring, err := keyspace.NewRing([]string{fakemeta.Name(0), fakemeta.Name(1), fakemeta.Name(2)}, c.Slots, keyspace.Policy{Segments: 1})
	require.NoError(t, err)
	taken := map[int]bool{}
	for i := range 4 * c.Slots {
		if key := fmt.Appendf(nil, "k%d/", i); !taken[ring.Slot(key)] {
			taken[ring.Slot(key)] = true
			c.unused[ring.MemberOf(key)] = append(c.unused[ring.MemberOf(key)], string(key))
		}
	}
	c.process = c.Open()
	return c
}

func (c *isolationCluster) newKey(member int) (key string) {
	key, c.unused[member] = c.unused[member][0], c.unused[member][1:]
	return key
}

func (c *isolationCluster) largeTxn() *pb.TxnRequest {
	req := &pb.TxnRequest{}
	for i := range 2 * largeTxnSlots {
		req.Success = append(req.Success, kvtest.Put(c.newKey(1+i%2), "v"))
	}
	return req
}

// start runs a transaction that is expected to block until the test ends.
func (c *isolationCluster) start(t *testing.T, process *engine.Engine, req *pb.TxnRequest) {
	done := make(chan struct{})
	go func() {
		defer close(done)
		_, _ = process.Writes.Do(t.Context(), req)
	}()
	t.Cleanup(func() { <-done })
	time.Sleep(50 * time.Millisecond)
	select {
	case <-done:
		t.Fatal("the transaction did not block")
	default:
	}
}

// requireCommit runs three large transactions concurrently.
func (c *isolationCluster) requireCommit(t *testing.T, limit time.Duration) {
	for _, g := range c.Gates[1:] {
		g.Set(func(_ context.Context, _ proto.Message, do func() (proto.Message, error)) (proto.Message, error) {
			time.Sleep(time.Millisecond) // lets a batch form behind the first
			return do()
		})
	}
	ctx, cancel := context.WithTimeout(t.Context(), limit)
	defer cancel()
	var all sync.WaitGroup
	for range 3 {
		req := c.largeTxn()
		all.Go(func() {
			_, err := c.process.Writes.Do(ctx, req)
			assert.NoError(t, err)
		})
	}
	all.Wait()
}

// A large transaction that waits to read from a third member does not block
// those queued behind it.
func TestLargeTxnWaitingForAReadDoesNotBlockOthers(t *testing.T) {
	for name, predicted := range map[string]bool{"compare fails under locks": false, "failure is predicted": true} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				c := newIsolationCluster(t)
				compared, read, req := c.newKey(1), c.newKey(0), c.largeTxn()
				fakemeta.Put(t, c.process, read, "v")
				req.Compare = []*pb.Compare{request.ModIs([]byte(compared), 1)}
				req.Failure = []*pb.RequestOp{kvtest.Get(read, "")}
				if predicted {
					fakemeta.Put(t, c.process, compared, "v")
				}
				synctest.Wait()
				defer c.Gates[0].Freeze(nil)()
				c.start(t, c.process, req)
				c.requireCommit(t, time.Second)
			})
		})
	}
}

// A lock that cannot be resolved delays large transactions on other slots by at
// most one reservation, and not at all once its primary is known to be down.
func TestStrandedLockDoesNotStallLargeTxns(t *testing.T) {
	for name, down := range map[string]bool{"primary hangs": false, "primary is down": true} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				c := newIsolationCluster(t)
				gate, onPrimary := &fakemeta.Gate{}, c.newKey(0)
				writer := c.OpenWithGate(gate)
				defer c.Gates[0].Freeze(etcdfake.Writes)()
				defer gate.Freeze(func(req proto.Message) bool {
					raw, err := proto.Marshal(req)
					return err == nil && etcdfake.Writes(req) && (bytes.Contains(raw, []byte(onPrimary)) || bytes.Contains(raw, []byte("~txn")))
				})()
				c.start(t, writer, kvtest.Txn(kvtest.Put(onPrimary, "v"), kvtest.Put(c.newKey(1), "v")))
				limit := 1500 * time.Millisecond
				if down {
					c.Members[0].SetDown(true)
					defer c.Members[0].SetDown(false)
					time.Sleep(time.Second)
					limit = 200 * time.Millisecond
				}
				c.requireCommit(t, limit)
			})
		})
	}
}
