package metaetcdtest_test

import (
	"fmt"
	"time"

	"github.com/metaetcd/metaetcd/metaetcdtest"
)

// A server that is cut off from its peers still responds, but has no leader.
func ExampleNode_IsolateServer() {
	t := newExample()
	defer t.end()
	n := metaetcdtest.Plain(t, metaetcdtest.WithServers(3), metaetcdtest.WithUnsafeNoFsync())
	follower := (n.Leader() + 1) % 3
	defer n.IsolateServer(follower)()
	cli := n.Client(t)
	for range time.Tick(50 * time.Millisecond) {
		status, err := cli.Status(ctx, n.Endpoints()[follower])
		t.check(err)
		if status.Leader == 0 {
			fmt.Println(status.Errors)
			break
		}
	}
	// Output: [etcdserver: no leader]
}
