package roundtrips

import (
	"context"
	"fmt"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/metaetcd/metaetcd"
)

// presentBound is how soon every process must show a write to a healthy member.
const presentBound = 2 * time.Second

// glance is a way to see a put without asking the coordinator for the revision.
type glance struct {
	name string
	// revision returns the key's revision, or that of the whole store.
	revision func(ctx context.Context, c *clientv3.Client, key string) (int64, error)
}

var glances = []glance{
	{"a serializable get", func(ctx context.Context, c *clientv3.Client, key string) (int64, error) {
		resp, err := c.Get(ctx, key, clientv3.WithSerializable())
		if err != nil || len(resp.Kvs) == 0 {
			return 0, err
		}
		return resp.Kvs[0].ModRevision, nil
	}},
	{"Status", func(ctx context.Context, c *clientv3.Client, _ string) (int64, error) {
		resp, err := c.Status(ctx, c.Endpoints()[0])
		if err != nil {
			return 0, err
		}
		return resp.Header.Revision, nil
	}},
	{"the start of a watch of all keys", func(ctx context.Context, c *clientv3.Client, _ string) (int64, error) {
		ctx, cancel := context.WithCancel(ctx)
		defer cancel()
		created := <-c.Watch(ctx, "/", clientv3.WithPrefix(), clientv3.WithCreatedNotify())
		if err := created.Err(); err != nil {
			return 0, err
		}
		return created.Header.GetRevision(), ctx.Err()
	}},
}

// checkPresent lets one process put a key on each member. Every process must show those puts
// after presentBound, unless the table excuses a read of the key.
func (tr *trial) checkPresent() {
	f := tr.fault.Load()
	writer := tr.running[tr.random.IntN(tr.writers)].Load()
	for member := range tr.coordinator() {
		key := tr.keyOn(member, "present")
		tr.workers.Go(func() {
			put, ok := tr.workerOf(writer).do("put", clientv3.OpPut(key, "v"))
			if !ok {
				return
			}
			for _, p := range tr.processes() {
				if _, isToday := p.meta.(*metaetcd.Client); isToday {
					tr.workers.Go(func() { tr.glanceAt(p, f, key, put.Put().Header.Revision) })
				}
			}
		})
	}
	tr.judge(fmt.Sprint("at a glance while ", f.kind), 0)
}

// glanceAt checks that a process shows a put, unless the fault f has ended by then.
func (tr *trial) glanceAt(p *process, f *fault, key string, written int64) {
	g := oneOf(tr.random, glances...)
	// Status and a new watch each wait a second for a cluster that hangs.
	r := &request{name: g.name, process: p, reads: []span{{key: []byte(key)}}, extra: presentBound + time.Second}
	tr.track(r, func() error {
		time.Sleep(presentBound)
		seen, err := g.revision(p.ctx, p.client, key)
		if err == nil && seen < written && !r.hurt.Load() && tr.fault.Load() == f {
			// Report it last, so that the trial goes on to the fault's end.
			tr.t.Cleanup(func() { tr.t.Errorf("%s showed revision %d, %v after the put at %d", r, seen, presentBound, written) })
		}
		return err
	})
}

// checkService lets every process use every member, and list all keys.
func (tr *trial) checkService(after faultKind) {
	for _, p := range tr.processes() {
		w := tr.workerOf(p)
		for member := range tr.coordinator() {
			key := tr.keyOn(member, p.String())
			tr.workers.Go(func() { w.do("get", clientv3.OpGet(key)) })
			if p.number != tr.reader {
				tr.workers.Go(func() { w.do("put", clientv3.OpPut(key, "v")) })
			}
		}
		tr.workers.Go(func() { w.do("list", clientv3.OpGet("/", clientv3.WithPrefix(), clientv3.WithCountOnly())) })
	}
	tr.judge(fmt.Sprint("in every process after ", after), tick/2)
}
