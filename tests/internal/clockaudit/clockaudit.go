// Package clockaudit runs format.ClockAudit on the members of a real cluster.
package clockaudit

import (
	"context"
	"sync"
	"testing"
	"time"

	"go.etcd.io/etcd/api/v3/mvccpb"
	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/metaetcd/metaetcd/internal/format"
	"github.com/metaetcd/metaetcd/metaetcdtest"
)

const (
	// reachTimeout is how long a member may take to respond at the end of the
	// test. A member that is down by then was audited until it went down.
	reachTimeout = 2 * time.Second
	// catchUpTimeout is how long the audit of an available member may lag.
	catchUpTimeout = time.Minute
)

// Follow audits every revision of the cluster's members until the test ends,
// and fails the test on a fault. It misses only revisions that are compacted
// before its watch has delivered them.
func Follow(t testing.TB, c *metaetcdtest.Cluster) *metaetcdtest.Cluster {
	for _, node := range c.Members {
		FollowNode(t, node)
	}
	return c
}

// FollowNode is Follow for one node, such as a spare that is yet to join.
func FollowNode(t testing.TB, node *metaetcdtest.Node) *metaetcdtest.Node {
	f := &follower{t: t, name: node.Name(), cli: node.DirectClient(t), target: make(chan int64, 1)}
	ctx, cancel := context.WithCancel(context.Background())
	var running sync.WaitGroup
	running.Go(func() { f.run(ctx) })
	t.Cleanup(func() {
		defer cancel()
		f.target <- f.lastManifest(ctx)
		late := time.AfterFunc(catchUpTimeout, cancel)
		defer late.Stop()
		running.Wait()
	})
	return node
}

// follower audits one member.
type follower struct {
	t      testing.TB
	name   string
	cli    *clientv3.Client
	target chan int64 // receives the revision at which the audit ends
}

// lastManifest returns the last revision that put a manifest, or 0 if the
// member does not respond.
func (f *follower) lastManifest(ctx context.Context) int64 {
	ctx, cancel := context.WithTimeout(ctx, reachTimeout)
	defer cancel()
	resp, err := f.cli.Get(ctx, format.KeyManifest, clientv3.WithSerializable())
	if err != nil || len(resp.Kvs) == 0 {
		return 0
	}
	return resp.Kvs[0].ModRevision
}

func (f *follower) run(ctx context.Context) {
	var audit format.ClockAudit
	watch := func(from int64) clientv3.WatchChan {
		return f.cli.Watch(ctx, string([]byte{format.Reserved}), clientv3.WithRange(format.FirstUserKey), clientv3.WithRev(from))
	}
	responses, seen := watch(1), int64(0)
	for target := int64(-1); target < 0 || seen < target; {
		select {
		case target = <-f.target:
		case resp, open := <-responses:
			switch {
			case resp.CompactRevision > 0:
				audit, seen = format.ClockAudit{}, resp.CompactRevision
				responses = watch(seen + 1)
			case !open || resp.Err() != nil:
				f.t.Errorf("member %s: the audit ended at revision %d: %v", f.name, seen, resp.Err())
				return
			}
			for events := resp.Events; len(events) > 0; {
				var revision []*mvccpb.Event
				for seen = events[0].Kv.ModRevision; len(events) > 0 && events[0].Kv.ModRevision == seen; events = events[1:] {
					revision = append(revision, events[0])
				}
				if err := audit.NextEvents(seen, revision); err != nil {
					f.t.Errorf("member %s: %v", f.name, err)
				}
			}
		}
	}
}
