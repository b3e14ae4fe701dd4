package metaetcdtest_test

import (
	"fmt"

	"github.com/metaetcd/metaetcd"
	"github.com/metaetcd/metaetcd/metaetcdtest"
)

// A spare joins the meta cluster, and a process that was running finds it.
func ExampleCluster_Spare() {
	t := newExample()
	defer t.end()
	cluster := metaetcdtest.New(t, 1, metaetcdtest.WithUnsafeNoFsync())
	spare := cluster.Spare()
	member := metaetcd.Member{Name: spare.Name(), Client: spare.Client(t)}
	mover, other := cluster.Client(t), cluster.Client(t)

	t.check(mover.AddMember(ctx, member, metaetcd.Rebalance{}))
	topology, err := other.Topology(ctx)
	t.check(err)
	for _, m := range topology.Members {
		fmt.Println(m.Name, m.State)
	}
	// Output:
	// member-0 active
	// member-1 active
}
