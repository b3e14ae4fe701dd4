package metaetcdtest_test

import (
	"fmt"

	"github.com/metaetcd/metaetcd/metaetcdtest"
)

// Clients of a node with a learner have the learner among their endpoints.
func ExampleNode_AddLearner() {
	t := newExample()
	defer t.end()
	n := metaetcdtest.Plain(t, metaetcdtest.WithProcesses(), metaetcdtest.WithUnsafeNoFsync())
	n.AddLearner()
	cli := n.Client(t)
	for _, endpoint := range cli.Endpoints() {
		status, err := cli.Status(ctx, endpoint)
		t.check(err)
		fmt.Println("learner:", status.IsLearner)
	}
	// Output:
	// learner: false
	// learner: true
}
