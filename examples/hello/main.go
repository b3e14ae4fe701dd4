// Command hello writes a key, and receives its event.
package main

import (
	"context"
	"errors"
	"fmt"
	"log"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/metaetcd/metaetcd"
)

func main() {
	if err := run(); err != nil {
		log.Fatal(err)
	}
}

func run() error {
	ctx, cancel := context.WithTimeout(context.Background(), time.Minute)
	defer cancel()
	c, err := metaetcd.Connect(ctx, "metaetcd.yaml")
	if err != nil {
		return err
	}
	defer c.Close()

	put, err := c.Put(ctx, "/greetings/en", "hello")
	if err != nil {
		return err
	}
	// The prefix spans all members, and the revision is valid on all of them.
	resp := <-c.Watch(ctx, "/greetings/", clientv3.WithPrefix(), clientv3.WithRev(put.Header.Revision))
	for _, event := range resp.Events {
		fmt.Printf("%s %s %s\n", event.Type, event.Kv.Key, event.Kv.Value)
	}
	return errors.Join(resp.Err(), ctx.Err())
}
