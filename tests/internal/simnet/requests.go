package simnet

import (
	"context"
	"errors"
	"sync"

	clientv3 "go.etcd.io/etcd/client/v3"
)

// NamedWrite is a transaction.
type NamedWrite struct {
	Name     string
	Compares []clientv3.Cmp
	Ops      []clientv3.Op
}

// Send runs the transaction.
func (w NamedWrite) Send(ctx context.Context, kv clientv3.KV) error {
	_, err := kv.Txn(ctx).If(w.Compares...).Then(w.Ops...).Commit()
	return err
}

// EachKindRivals is how many of EachKindOfWrite's writes may take locks.
const EachKindRivals = 3

// EachKindOfWrite returns writes to one member, whose keys come from here. Two of them also
// need another member, whose keys come from there.
func EachKindOfWrite(here, there func(name string) string, lease clientv3.LeaseID) []NamedWrite {
	put := func(key string, opts ...clientv3.OpOption) clientv3.Op { return clientv3.OpPut(key, "v", opts...) }
	has := func(key string, modRevision int64) []clientv3.Cmp {
		return []clientv3.Cmp{clientv3.Compare(clientv3.ModRevision(key), "=", modRevision)}
	}
	return []NamedWrite{
		{"a put", nil, []clientv3.Op{put(here("put"))}},
		{"a create", has(here("create"), 0), []clientv3.Op{put(here("create"))}},
		{"an update", has(here("update"), 2), []clientv3.Op{put(here("update"))}},
		{"a put with a lease", nil, []clientv3.Op{put(here("leased"), clientv3.WithLease(lease))}},
		{"a delete", nil, []clientv3.Op{clientv3.OpDelete(here("delete"))}},
		{"a range delete", nil, []clientv3.Op{clientv3.OpDelete(here("range"), clientv3.WithPrefix())}},
		{"a guarded put", has(there("guard"), 0), []clientv3.Op{put(here("guarded"))}},
		{"puts on two members", nil, []clientv3.Op{put(here("both")), put(there("both"))}},
	}
}

// PutAndDeleteRange returns a transaction's operations that lock the whole member of a prefix.
func PutAndDeleteRange(prefix string) []clientv3.Op {
	return []clientv3.Op{clientv3.OpPut(prefix+"put", "v"), clientv3.OpDelete(prefix+"range/", clientv3.WithPrefix())}
}

// LocalRead is a request that shows a put without asking the coordinator for the revision.
type LocalRead struct {
	Name string
	// Revision returns the key's revision, or the store's revision.
	Revision func(ctx context.Context, c *clientv3.Client, key string) (int64, error)
}

// LocalReads lists all such requests.
var LocalReads = []LocalRead{
	{"a serializable get", func(ctx context.Context, c *clientv3.Client, key string) (int64, error) {
		resp, err := c.Get(ctx, key, clientv3.WithSerializable())
		if err != nil || len(resp.Kvs) == 0 {
			return 0, err
		}
		return resp.Kvs[0].ModRevision, nil
	}},
	{"Status", func(ctx context.Context, c *clientv3.Client, _ string) (int64, error) {
		resp, err := c.Status(ctx, c.Endpoints()[0])
		if err != nil {
			return 0, err
		}
		return resp.Header.Revision, nil
	}},
	{"the start of a watch of all keys", func(ctx context.Context, c *clientv3.Client, _ string) (int64, error) {
		ctx, cancel := context.WithCancel(ctx)
		defer cancel()
		created := <-c.Watch(ctx, "/", clientv3.WithPrefix(), clientv3.WithCreatedNotify())
		if err := created.Err(); err != nil {
			return 0, err
		}
		return created.Header.GetRevision(), ctx.Err()
	}},
}

// AwaitEvent waits until a watch has delivered an event at or above a revision.
func AwaitEvent(events clientv3.WatchChan, rev int64) error {
	for resp := range events {
		if n := len(resp.Events); resp.Err() != nil || (n > 0 && resp.Events[n-1].Kv.ModRevision >= rev) {
			return resp.Err()
		}
	}
	return errors.New("the watch has ended")
}

// AtOnce calls f concurrently with 0 to n-1, and waits for all calls.
func AtOnce(n int, f func(i int)) {
	var all sync.WaitGroup
	for i := range n {
		all.Go(func() { f(i) })
	}
	all.Wait()
}
