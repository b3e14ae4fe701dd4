package metaetcd_test

import (
	"context"
	"errors"
	"fmt"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
)

// Each put gets a higher revision than all earlier ones, on any member.
func ExampleClient_Put() {
	c := connect()
	defer c.Close()
	first, err := c.Put(ctx, "/colours/red", "ff0000")
	check(err)
	second, err := c.Put(ctx, "/colours/red", "ee0000", clientv3.WithPrevKV())
	check(err)
	fmt.Println("it was", string(second.PrevKv.Value))
	fmt.Println("ordered:", first.Header.Revision < second.Header.Revision)
	// Output:
	// it was ff0000
	// ordered: true
}

// A range is read across all members at one revision.
func ExampleClient_Get() {
	c := connect()
	defer c.Close()
	for _, key := range []string{"/colours/red", "/colours/green", "/colours/blue"} {
		_, err := c.Put(ctx, key, "")
		check(err)
	}
	resp, err := c.Get(ctx, "/colours/", clientv3.WithPrefix(), clientv3.WithLimit(2))
	check(err)
	for _, kv := range resp.Kvs {
		fmt.Println(string(kv.Key))
	}
	fmt.Println(len(resp.Kvs), "of", resp.Count)
	// Output:
	// /colours/blue
	// /colours/green
	// 2 of 3
}

// A large range arrives in chunks, all read at one revision.
func ExampleClient_GetStream() {
	c := connect()
	defer c.Close()
	for i := range 20 {
		_, err := c.Put(ctx, fmt.Sprintf("/jobs/%02d", i), "queued")
		check(err)
	}
	stream, err := c.GetStream(ctx, "/jobs/", clientv3.WithPrefix())
	check(err)
	keys := 0
	for resp := range stream {
		check(resp.Err())
		keys += len(resp.Kvs)
	}
	fmt.Println(keys)
	// Output: 20
}

func ExampleClient_Delete() {
	c := connect()
	defer c.Close()
	for _, key := range []string{"/jobs/1", "/jobs/2"} {
		_, err := c.Put(ctx, key, "done")
		check(err)
	}
	resp, err := c.Delete(ctx, "/jobs/", clientv3.WithPrefix())
	check(err)
	fmt.Println(resp.Deleted)
	// Output: 2
}

// A transaction may compare and write keys on any members. It takes effect
// atomically, at one revision.
func ExampleClient_Txn() {
	c := connect()
	defer c.Close()
	_, err := c.Put(ctx, "/stock/apples", "1")
	check(err)
	for range 2 {
		resp, err := c.Txn(ctx).
			If(clientv3.Compare(clientv3.Value("/stock/apples"), "=", "1")).
			Then(clientv3.OpPut("/stock/apples", "0"), clientv3.OpPut("/cart/anna", "apple")).
			Commit()
		check(err)
		fmt.Println("sold:", resp.Succeeded)
	}
	stock, err := c.Get(ctx, "/stock/apples")
	check(err)
	cart, err := c.Get(ctx, "/cart/anna")
	check(err)
	fmt.Println("at one revision:", stock.Kvs[0].ModRevision == cart.Kvs[0].ModRevision)
	// Output:
	// sold: true
	// sold: false
	// at one revision: true
}

func ExampleClient_Do() {
	c := connect()
	defer c.Close()
	for _, op := range []clientv3.Op{clientv3.OpPut("/k", "v"), clientv3.OpGet("/k"), clientv3.OpDelete("/k")} {
		resp, err := c.Do(ctx, op)
		check(err)
		switch {
		case op.IsPut():
			fmt.Println("put")
		case op.IsGet():
			fmt.Println("got", string(resp.Get().Kvs[0].Value))
		case op.IsDelete():
			fmt.Println("deleted", resp.Del().Deleted)
		}
	}
	// Output:
	// put
	// got v
	// deleted 1
}

// Some process must compact regularly. Afterwards, no process can read older
// revisions.
func ExampleClient_Compact() {
	c := connect()
	defer c.Close()
	first, err := c.Put(ctx, "/k", "1")
	check(err)
	second, err := c.Put(ctx, "/k", "2")
	check(err)

	_, err = c.Compact(ctx, second.Header.Revision)
	check(err)
	_, err = c.Get(ctx, "/k", clientv3.WithRev(first.Header.Revision))
	fmt.Println(errors.Is(err, rpctypes.ErrCompacted))
	// Output: true
}

// List, then watch from the next revision: no event is missed or repeated.
func ExampleClient_Watch() {
	c := connect()
	defer c.Close()
	_, err := c.Put(ctx, "/jobs/1", "queued")
	check(err)

	list, err := c.Get(ctx, "/jobs/", clientv3.WithPrefix())
	check(err)
	fmt.Println("listed", list.Count)
	watching, cancel := context.WithCancel(ctx)
	defer cancel()
	events := c.Watch(watching, "/jobs/", clientv3.WithPrefix(), clientv3.WithRev(list.Header.Revision+1))

	_, err = c.Put(ctx, "/jobs/2", "queued")
	check(err)
	_, err = c.Delete(ctx, "/jobs/1")
	check(err)
	for seen := 0; seen < 2; {
		resp := <-events
		check(resp.Err()) // after rpctypes.ErrCompacted, list again
		for _, ev := range resp.Events {
			fmt.Println(ev.Type, string(ev.Kv.Key))
			seen++
		}
	}
	// Output:
	// listed 1
	// PUT /jobs/2
	// DELETE /jobs/1
}

// A progress notification confirms that all events up to its revision have been
// delivered.
func ExampleClient_RequestProgress() {
	c := connect()
	defer c.Close()
	watching, cancel := context.WithCancel(ctx)
	defer cancel()
	events := c.Watch(watching, "/jobs/", clientv3.WithPrefix(), clientv3.WithCreatedNotify())
	<-events // the watch is established
	put, err := c.Put(ctx, "/jobs/1", "queued")
	check(err)

	check(c.RequestProgress(watching)) // the context selects the watches
	for resp := range events {
		for _, ev := range resp.Events {
			fmt.Println(ev.Type, string(ev.Kv.Key))
		}
		if resp.IsProgressNotify() {
			fmt.Println("progress:", resp.Header.Revision >= put.Header.Revision)
			break
		}
	}
	// Output:
	// PUT /jobs/1
	// progress: true
}

func ExampleClient_Grant() {
	c := connect()
	defer c.Close()
	lease, err := c.Grant(ctx, 60) // seconds
	check(err)
	_, err = c.Put(ctx, "/workers/one", "here", clientv3.WithLease(lease.ID))
	check(err)
	fmt.Println(lease.TTL)
	// Output: 60
}

// Revoking a lease deletes its keys on all members.
func ExampleClient_Revoke() {
	c := connect()
	defer c.Close()
	lease, err := c.Grant(ctx, 60)
	check(err)
	for _, key := range []string{"/workers/one", "/workers/two"} {
		_, err = c.Put(ctx, key, "here", clientv3.WithLease(lease.ID))
		check(err)
	}
	_, err = c.Revoke(ctx, lease.ID)
	check(err)
	left, err := c.Get(ctx, "/workers/", clientv3.WithPrefix())
	check(err)
	fmt.Println("left:", left.Count)
	// Output: left: 0
}

func ExampleClient_TimeToLive() {
	c := connect()
	defer c.Close()
	lease, err := c.Grant(ctx, 60)
	check(err)
	for _, key := range []string{"/workers/two", "/workers/one"} {
		_, err = c.Put(ctx, key, "here", clientv3.WithLease(lease.ID))
		check(err)
	}
	resp, err := c.TimeToLive(ctx, lease.ID, clientv3.WithAttachedKeys())
	check(err)
	fmt.Printf("of %d s, keys %s\n", resp.GrantedTTL, resp.Keys)
	// Output: of 60 s, keys [/workers/one /workers/two]
}

func ExampleClient_Leases() {
	c := connect()
	defer c.Close()
	lease, err := c.Grant(ctx, 60)
	check(err)
	resp, err := c.Leases(ctx)
	check(err)
	for _, l := range resp.Leases {
		fmt.Println(l.ID == lease.ID)
	}
	// Output: true
}

// This key exists for as long as the process keeps its lease alive.
func ExampleClient_KeepAlive() {
	c := connect()
	defer c.Close()
	lease, err := c.Grant(ctx, 60)
	check(err)
	_, err = c.Put(ctx, "/workers/one", "here", clientv3.WithLease(lease.ID))
	check(err)

	working, cancel := context.WithCancel(ctx)
	alive, err := c.KeepAlive(working, lease.ID)
	check(err)
	fmt.Println("alive for", (<-alive).TTL, "s")
	cancel()
	for range alive { // Drain the channel. It closes when the context or the lease ends.
	}
	// Output: alive for 60 s
}

func ExampleClient_KeepAliveOnce() {
	c := connect()
	defer c.Close()
	lease, err := c.Grant(ctx, 60)
	check(err)
	resp, err := c.KeepAliveOnce(ctx, lease.ID)
	check(err)
	fmt.Println(resp.TTL)
	// Output: 60
}
