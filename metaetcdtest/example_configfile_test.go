package metaetcdtest_test

import (
	"fmt"

	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/metaetcd/metaetcd"
	"github.com/metaetcd/metaetcd/metaetcdtest"
)

// The code under test connects as it does in production, here over TLS.
func ExampleCluster_ConfigFile() {
	t := newExample()
	defer t.end()
	cluster := metaetcdtest.New(t, 2, metaetcdtest.WithUnsafeNoFsync(), metaetcdtest.WithSecurity(),
		metaetcdtest.WithPlacement(metaetcd.Rule{Prefix: "/locks/", Members: []string{"member-1"}}))

	c, err := metaetcd.Connect(ctx, cluster.ConfigFile(t))
	t.check(err)
	defer c.Close()
	fmt.Println(c.MembersOf("/locks/", clientv3.WithPrefix()))
	// Output: [member-1]
}
