package metaetcdtest_test

import (
	"fmt"
	"log"

	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/metaetcd/metaetcd/metaetcdtest"
)

func ExampleStart() {
	// In TestMain, before m.Run:
	cluster, stop, err := metaetcdtest.Start(2, metaetcdtest.WithUnsafeNoFsync())
	if err != nil {
		log.Fatal(err)
	}

	// In each test:
	for _, name := range []string{"TestA", "TestB"} {
		t := newExample()
		put, err := cluster.Client(t).Put(ctx, "/last", name, clientv3.WithPrevKV())
		t.check(err)
		fmt.Printf("%s found %q\n", name, put.PrevKv.GetValue())
		t.end()
	}

	// In TestMain, after m.Run:
	if err := stop(); err != nil {
		log.Fatal(err)
	}
	// Output:
	// TestA found ""
	// TestB found "TestA"
}
