package metaetcdtest_test

import (
	"context"
	"fmt"
	"log"
	"time"

	"github.com/metaetcd/metaetcd"
	"github.com/metaetcd/metaetcd/metaetcdtest"
)

// This complete program shows that a key survives the loss of the coordinator's
// data. In a test, metaetcdtest.New(t, 2) and cluster.Client(t) replace the setup
// and the cleanup.
func Example() {
	cluster, stop, err := metaetcdtest.Start(2, metaetcdtest.WithUnsafeNoFsync())
	if err != nil {
		log.Panic(err)
	}
	defer func() {
		if err := stop(); err != nil {
			log.Panic(err)
		}
	}()
	ctx, cancel := context.WithTimeout(context.Background(), 3*time.Minute)
	defer cancel()
	c, err := metaetcd.New(ctx, cluster.Config())
	if err != nil {
		log.Panic(err)
	}
	defer c.Close()

	if _, err := c.Put(ctx, "/jobs/1", "queued"); err != nil {
		log.Panic(err)
	}
	cluster.Coordinator.Stop()
	cluster.Coordinator.Wipe()
	cluster.Coordinator.Start()

	resp, err := c.Get(ctx, "/jobs/1")
	if err != nil {
		log.Panic(err)
	}
	fmt.Println(string(resp.Kvs[0].Value))
	// Output: queued
}
