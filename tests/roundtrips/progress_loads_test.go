package roundtrips

import (
	"errors"
	"fmt"
	"sync"
	"sync/atomic"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/concurrency"

	"github.com/metaetcd/metaetcd/internal/syncutil"
)

// loadKind is what each worker of a load repeats.
type loadKind struct {
	name   string
	writes bool // it can have a lease and a guard
	step   func(*worker)
}

var loadKinds = []loadKind{
	{"puts", true, func(w *worker) { w.write("put", w.put(w.ownKey(0))) }},
	{"puts of one key", true, func(w *worker) { w.write("put", w.put(w.prefix(0)+"hot")) }},
	{"puts of two keys", true, func(w *worker) { w.write("two puts", w.put(w.ownKey(0)), w.put(w.ownKey(1))) }},
	{"range deletes", true, (*worker).deleteRange},
	{"mutexes", false, (*worker).lockAndUnlock},
	{"lease cycles", false, (*worker).cycleLease},
	{"lists and watches", false, (*worker).observe},
}

const (
	shortTTL = 5    // seconds
	longTTL  = 3600 // outlasts every fault
	// idleSessions have TTLs from shortTTL to three times that.
	idleSessions = 11
)

// team is the state that the workers of one load share.
type team struct {
	*trial
	load
	name    string
	leader  *concurrency.Mutex // nil without a guard
	current atomic.Pointer[grantedLease]
}

// grantedLease is the lease that a team's puts carry.
type grantedLease struct {
	id       clientv3.LeaseID
	earliest time.Time // of its end
}

func (g *grantedLease) mayHaveEnded() bool {
	return !g.earliest.IsZero() && !time.Now().Before(g.earliest)
}

// worker is one goroutine of a team.
type worker struct {
	*team
	number, process int
	client          *clientv3.Client
	session         *concurrency.Session
	carried         *grantedLease      // by the puts of this step
	events          clientv3.WatchChan // of the first area; nil until observe needs it
}

// startLoads starts the scenario's loads, idle sessions, and a probe of each area.
func (tr *trial) startLoads() {
	var loops []func()
	for i, l := range tr.loads {
		loops = append(loops, tr.newTeam(l, fmt.Sprint("load", i)).prepare()...)
	}
	for _, area := range areas {
		probe := tr.newTeam(load{areas: [3]string{area}}, "probe").newWorker(0, tr.random.IntN(tr.processes))
		loops = append(loops, func() {
			probe.observe()
			time.Sleep(time.Second)
		})
	}
	for i := range idleSessions {
		tr.newSession(i%tr.processes, shortTTL+i)
	}
	for _, step := range loops {
		tr.workers.Go(func() {
			for tr.ctx.Err() == nil {
				step()
			}
		})
	}
}

// newSession returns a session that must live, unless its process loses the coordinator.
func (tr *trial) newSession(process, ttl int) *concurrency.Session {
	session, err := concurrency.NewSession(tr.clients[process], concurrency.WithTTL(ttl), concurrency.WithContext(tr.ctx))
	require.NoError(tr.t, err)
	f := tr.fault
	coordinatorFails := f.cluster == tr.coordinator() && (f.kind == clusterHangs || f.kind == clusterRefuses)
	mayEnd := coordinatorFails || (f.kind == processCutOff && f.process == process)
	tr.workers.Go(func() {
		<-session.Done()
		if tr.ctx.Err() == nil && !mayEnd {
			tr.t.Errorf("a session of process %d with a TTL of %d s has ended", process, ttl)
		}
	})
	return session
}

func (tr *trial) newTeam(l load, name string) *team {
	t := &team{trial: tr, load: l, name: name}
	t.current.Store(&grantedLease{})
	return t
}

func (t *team) newWorker(number, process int) *worker {
	return &worker{team: t, number: number, process: process, client: t.clients[process], carried: t.current.Load()}
}

// prepare takes the team's leases and its mutex, and returns what each goroutine repeats.
func (t *team) prepare() (loops []func()) {
	first := t.newWorker(0, t.senders[0])
	session := t.newSession(first.process, longTTL)
	if t.guard != noGuard {
		t.leader = concurrency.NewMutex(session, t.prefix(2)+"leader")
		require.NoError(t.t, t.leader.Lock(t.ctx))
	}
	if t.guard == rewrittenGuard {
		rewriter := t.newWorker(0, t.random.IntN(len(t.clients)))
		loops = append(loops, func() {
			rewriter.do("rewrite", clientv3.OpPut(t.leader.Key(), "", clientv3.WithLease(session.Lease())))
		})
	}
	switch t.lease {
	case renewedLease:
		t.current.Store(&grantedLease{id: session.Lease()})
	case expiringLease, revokedLease:
		loops = append(loops, first.grantAndEnd)
	}
	for number, process := range t.senders {
		w := t.newWorker(number, process)
		w.session = t.newSession(process, longTTL)
		loops = append(loops, func() {
			w.carried = t.current.Load()
			t.kind.step(w)
		})
	}
	return loops
}

// prefix returns the team's part of one of its areas, such as /a/load2-0/.
func (t *team) prefix(area int) string { return fmt.Sprintf("%s%s-%d/", t.areas[area], t.name, area) }

func (w *worker) ownPrefix(area int) string { return fmt.Sprintf("%s%d-", w.prefix(area), w.number) }

func (w *worker) ownKey(area int) string { return fmt.Sprint(w.ownPrefix(area), w.random.IntN(4)) }

func (w *worker) put(key string) clientv3.Op {
	return clientv3.OpPut(key, "v", clientv3.WithLease(w.carried.id))
}

func spanOf(op clientv3.Op) span { return span{op.KeyBytes(), op.RangeBytes()} }

func prefixSpan(prefix string) []span {
	return []span{spanOf(clientv3.OpGet(prefix, clientv3.WithPrefix()))}
}

// do sends one operation without the team's guard.
func (w *worker) do(name string, op clientv3.Op) (resp clientv3.OpResponse, ok bool) {
	r := &request{name: name, process: w.process, reads: []span{spanOf(op)}}
	if !op.IsGet() {
		r.reads, r.writes = nil, r.reads
	}
	ok = w.track(r, func() (err error) {
		resp, err = w.client.Do(w.ctx, op)
		return err
	})
	return resp, ok
}

// write sends a transaction with the team's guard.
func (w *worker) write(name string, ops ...clientv3.Op) {
	r := &request{name: name, process: w.process, everyMember: w.carried.mayHaveEnded}
	for _, op := range ops {
		r.writes = append(r.writes, spanOf(op))
	}
	var guards []clientv3.Cmp
	if w.leader != nil {
		guards = append(guards, w.leader.IsOwner())
		r.compares = []span{{key: []byte(w.leader.Key())}}
	}
	w.track(r, func() error {
		resp, err := w.client.Txn(w.ctx).If(guards...).Then(ops...).Commit()
		switch {
		case errors.Is(err, rpctypes.ErrLeaseNotFound) && w.carried.mayHaveEnded():
			return nil
		case err == nil:
			assert.True(w.t, resp.Succeeded, "the leader has lost its mutex")
		}
		return err
	})
}

func (w *worker) deleteRange() {
	w.write("put", w.put(w.ownKey(0)))
	w.write("range delete", clientv3.OpDelete(w.ownPrefix(0), clientv3.WithPrefix()))
}

func (w *worker) lockAndUnlock() {
	prefix := w.prefix(0) + "mutex"
	if w.fault.kind == processCutOff && w.fault.process == w.process {
		prefix += "-apart" // The others would rightly wait for this holder.
	}
	mutex := concurrency.NewMutex(w.session, prefix)
	key := fmt.Sprintf("%s/%x", prefix, w.session.Lease())
	// Lock also needs the members on which earlier holders must delete their keys.
	lock := &request{name: "Lock", process: w.process, compares: prefixSpan(prefix + "/"), writes: []span{{key: []byte(key)}}}
	w.track(lock, func() error { return mutex.Lock(w.ctx) })
	w.do("Unlock", clientv3.OpDelete(key))
}

func (w *worker) grant(ttl int64) (id clientv3.LeaseID, ok bool) {
	ok = w.track(&request{name: "Grant", process: w.process}, func() error {
		resp, err := w.client.Grant(w.ctx, ttl)
		if err == nil {
			id = resp.ID
		}
		return err
	})
	return id, ok
}

func (w *worker) revoke(id clientv3.LeaseID) {
	w.track(&request{name: "Revoke", process: w.process, everyMember: func() bool { return true }}, func() error {
		_, err := w.client.Revoke(w.ctx, id)
		return err
	})
}

func (w *worker) cycleLease() {
	id, ok := w.grant(longTTL)
	if !ok {
		return
	}
	w.do("put", clientv3.OpPut(w.ownKey(0), "v", clientv3.WithLease(id)))
	w.track(&request{name: "TimeToLive", process: w.process}, func() error {
		_, err := w.client.TimeToLive(w.ctx, id)
		return err
	})
	w.revoke(id)
}

// grantAndEnd gives the team a new lease, which ends while the team keeps using it. It returns
// once the lease has lost a key in each of the written areas.
func (w *worker) grantAndEnd() {
	end := time.Now().Add(shortTTL * time.Second)
	ttl := int64(shortTTL)
	if w.lease == revokedLease {
		ttl = longTTL
	}
	id, ok := w.grant(ttl)
	if !ok {
		return
	}
	w.carried = &grantedLease{id, end}
	keys := []string{w.prefix(0) + "leased", w.prefix(1) + "leased"}
	for _, key := range keys {
		w.write("put", w.put(key))
	}
	w.current.Store(w.carried)
	_ = syncutil.Pause(w.ctx, time.Until(end))

	var ending sync.WaitGroup
	defer ending.Wait()
	reaper := anyProcess
	if w.lease == revokedLease {
		reaper = (w.process + 1) % len(w.clients)
		ending.Go(func() { w.newWorker(0, reaper).revoke(id) })
	}
	for _, key := range keys {
		r := &request{name: "the deletion of an ended lease's key", process: reaper, writes: []span{{key: []byte(key)}}, reap: true}
		ending.Go(func() { w.track(r, func() error { return w.awaitDeletion([]byte(key)) }) })
	}
}

// awaitDeletion polls the key's member directly, so that no process is prompted to reap.
func (tr *trial) awaitDeletion(key []byte) error {
	for {
		resp, err := tr.clusters[tr.ring.MemberOf(key)].Server.Range(tr.ctx, &pb.RangeRequest{Key: key, Serializable: true})
		if err != nil || resp.Count == 0 {
			return err
		}
		if err := syncutil.Pause(tr.ctx, 100*time.Millisecond); err != nil {
			return err
		}
	}
}

// observe puts a key, and sees it with a get, a watch of its area and a list.
func (w *worker) observe() {
	area, key := w.areas[0], w.ownKey(0)
	if w.events == nil {
		w.track(&request{name: "Watch", process: w.process, reads: prefixSpan(area)}, func() error {
			w.events = w.client.Watch(w.ctx, area, clientv3.WithPrefix())
			return nil
		})
	}
	put, written := w.do("put", w.put(key))
	w.do("get", clientv3.OpGet(key))
	if written {
		w.track(&request{name: "a watch event", process: w.process, reads: prefixSpan(area)}, func() error {
			return awaitEvent(w.events, put.Put().Header.Revision)
		})
	}
	w.do("list", clientv3.OpGet(area, clientv3.WithPrefix()))
}

func awaitEvent(events clientv3.WatchChan, rev int64) error {
	for resp := range events {
		if n := len(resp.Events); resp.Err() != nil || (n > 0 && resp.Events[n-1].Kv.ModRevision >= rev) {
			return resp.Err()
		}
	}
	return errors.New("the watch has ended")
}
