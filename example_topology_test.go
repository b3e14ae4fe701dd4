package metaetcd_test

import (
	"context"
	"errors"
	"fmt"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/metaetcd/metaetcd"
)

// Rules keep leases apart, and spread pods over two members by namespace.
func ExampleRule() {
	c, err := metaetcd.New(ctx, metaetcd.Config{
		Coordinator: dial("127.0.0.1:2379"),
		Members:     []metaetcd.Member{{Name: "ash", Client: dial("127.0.0.1:3379")}, {Name: "birch", Client: dial("127.0.0.1:4379")}},
		Placement: []metaetcd.Rule{
			{Prefix: "/registry/pods/", Members: []string{"ash", "birch"}, Segments: 4},
			{Prefix: "/registry/leases/", Members: []string{"birch"}},
			{Prefix: "/registry/", Members: []string{"ash"}},
		},
	})
	check(err)
	defer c.Close()
	topology, err := c.Topology(ctx)
	check(err)
	for _, rule := range topology.Placement {
		fmt.Println(rule, rule.Members)
	}
	// Output:
	// prefix "/registry/" [ash]
	// prefix "/registry/leases/" [birch]
	// prefix "/registry/pods/" [ash birch]
}

func ExampleClient_Topology() {
	c, err := metaetcd.New(ctx, metaetcd.Config{
		Coordinator: dial("127.0.0.1:2379"),
		Members:     []metaetcd.Member{{Name: "ash", Client: dial("127.0.0.1:3379")}},
	})
	check(err)
	defer c.Close()
	topology, err := c.Topology(ctx)
	check(err)
	for _, m := range topology.Members {
		fmt.Println(m.Name, m.State, m.Slots)
	}
	// Output: ash active 4096
}

func ExampleRule_String() {
	fmt.Println(metaetcd.Rule{Start: "a", End: "m"})
	// Output: range ["a", "m")
}

func ExampleClient_MemberClients() {
	ash, birch := dial("127.0.0.1:3379"), dial("127.0.0.1:4379")
	c, err := metaetcd.New(ctx, metaetcd.Config{
		Coordinator: dial("127.0.0.1:2379"),
		Members:     []metaetcd.Member{{Name: "birch", Client: birch}, {Name: "ash", Client: ash}},
	})
	check(err)
	defer c.Close()
	for _, m := range c.MemberClients() {
		fmt.Println(m.Name, m.Client == ash)
	}
	// Output:
	// ash true
	// birch false
}

func printMembers(c *metaetcd.Client) {
	topology, err := c.Topology(ctx)
	check(err)
	for _, m := range topology.Members {
		fmt.Println(m.Name, m.State)
	}
}

// putPods writes 100 keys of 20 bytes each, with their values.
func putPods(c *metaetcd.Client) {
	var ops []clientv3.Op
	for i := range 100 {
		ops = append(ops, clientv3.OpPut(fmt.Sprintf("/pods/%04d", i), "is running"))
	}
	_, err := c.Txn(ctx).Then(ops...).Commit()
	check(err)
}

// podsOnCedar returns a layout that gives the pods a new member of their own.
func podsOnCedar() metaetcd.Layout {
	return metaetcd.Layout{
		Members:   []metaetcd.Member{{Name: "ash"}, {Name: "birch"}, {Name: "cedar", Client: dial("127.0.0.1:5379")}},
		Placement: []metaetcd.Rule{{Prefix: "/pods/", Members: []string{"cedar"}}},
	}
}

func ExampleClient_Reshard() {
	c := open()
	defer c.Close()
	putPods(c)

	var last metaetcd.Progress
	check(c.Reshard(ctx, podsOnCedar(), metaetcd.Rebalance{
		BytesPerSecond: 10 << 20,
		OnProgress:     func(p metaetcd.Progress) { last = p },
	}))
	fmt.Println(last.Phase, last.Bytes)
	// Output: done 2000
}

func ExampleClient_PlanReshard() {
	c := open()
	defer c.Close()
	putPods(c)

	plan, err := c.PlanReshard(ctx, podsOnCedar())
	check(err)
	for _, m := range plan.Members {
		fmt.Printf("%s %+v\n", m.Name, m.After)
	}
	// Output:
	// ash {Keys:0 Bytes:0}
	// birch {Keys:0 Bytes:0}
	// cedar {Keys:100 Bytes:2000}
}

func ExampleClient_AddMember() {
	c := open()
	defer c.Close()

	check(c.AddMember(ctx, metaetcd.Member{Name: "cedar", Client: dial("127.0.0.1:5379")}, metaetcd.Rebalance{}))
	printMembers(c)
	// Output:
	// ash active
	// birch active
	// cedar active
}

// A removed member serves reads of the past until that is compacted.
func ExampleClient_RemoveMember() {
	c := open()
	defer c.Close()

	check(c.RemoveMember(ctx, "ash", metaetcd.Rebalance{}))
	printMembers(c)

	put, err := c.Put(ctx, "/key", "value")
	check(err)
	_, err = c.Compact(ctx, put.Header.Revision)
	check(err)
	fmt.Println("compacted")
	printMembers(c)
	// Output:
	// ash retired
	// birch active
	// compacted
	// birch active
}

// A member that was added gets a new address. The topology's next version
// records it for the processes that have Config.Dial.
func ExampleClient_UpdateMembers() {
	c := open()
	defer c.Close()
	cedar := dial("127.0.0.1:5379")
	check(c.AddMember(ctx, metaetcd.Member{Name: "cedar", Client: cedar}, metaetcd.Rebalance{}))

	check(c.UpdateMembers(ctx, metaetcd.Member{Name: "cedar", Client: relocate(cedar, "cedar:2379")}))
	topology, err := c.Topology(ctx)
	check(err)
	fmt.Println("version", topology.Version)
	// Output: version 5
}

func ExampleClient_CoordinatorClient() {
	c := open()
	defer c.Close()

	status, err := pb.NewMaintenanceClient(c.CoordinatorClient().ActiveConnection()).Status(ctx, &pb.StatusRequest{})
	check(err)
	fmt.Println("alarms:", len(status.Errors))
	// Output: alarms: 0
}

// A running client follows the coordinator to another etcd.
func ExampleReplaceCoordinator() {
	next := relocate(dial("127.0.0.1:6379"), "clock:2379")
	cfg := metaetcd.Config{
		Coordinator: dial("127.0.0.1:2379"),
		Members:     []metaetcd.Member{{Name: "ash", Client: dial("127.0.0.1:3379")}},
		Dial: func(context.Context, metaetcd.MemberInfo) (*clientv3.Client, error) {
			return next, nil // A real one dials the endpoints that it is given.
		},
	}
	c, err := metaetcd.New(ctx, cfg)
	check(err)
	defer c.Close()

	_, err = metaetcd.ReplaceCoordinator(ctx, cfg, next)
	check(err)
	_, err = c.Put(ctx, "greeting", "hello")
	check(err)
	fmt.Println(c.CoordinatorClient().Endpoints())
	// Output: [http://clock:2379]
}

// A move outlives the call that began it, until it is continued or aborted.
func ExampleClient_AbortReshard() {
	c := open()
	defer c.Close()
	putPods(c)

	slow, giveUp := context.WithCancel(ctx)
	defer giveUp()
	err := c.Reshard(slow, podsOnCedar(), metaetcd.Rebalance{BytesPerSecond: 1, OnProgress: func(p metaetcd.Progress) {
		if p.Phase == metaetcd.PhaseCopying {
			giveUp()
		}
	}})
	fmt.Println(errors.Is(err, context.Canceled))

	check(c.AbortReshard(ctx))
	printMembers(c)
	// Output:
	// true
	// ash active
	// birch active
}

// A process follows a move to a member that its configuration does not list.
func ExampleConfig_dial() {
	cedar := dial("127.0.0.1:5379")
	cfg := metaetcd.Config{Coordinator: dial("127.0.0.1:2379"), Members: []metaetcd.Member{{Name: "ash", Client: dial("127.0.0.1:3379")}}}
	mover, err := metaetcd.New(ctx, cfg)
	check(err)
	check(mover.AddMember(ctx, metaetcd.Member{Name: "cedar", Client: cedar}, metaetcd.Rebalance{}))
	check(mover.Close())

	cfg.Dial = func(_ context.Context, m metaetcd.MemberInfo) (*clientv3.Client, error) {
		fmt.Println("dialing", m.Name)
		return cedar, nil // a real program calls clientv3.New with m.Endpoints
	}
	c, err := metaetcd.New(ctx, cfg)
	check(err)
	defer c.Close()
	printMembers(c)
	// Output:
	// dialing cedar
	// ash active
	// cedar active
}
