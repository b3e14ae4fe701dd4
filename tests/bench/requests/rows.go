//go:build linux

package main

import (
	"context"
	"errors"
	"fmt"
	"io"
	"slices"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/concurrency"

	"github.com/metaetcd/metaetcd/internal/syncutil"
	"github.com/metaetcd/metaetcd/tests/internal/floor"
	"github.com/metaetcd/metaetcd/tests/internal/load"
)

// operation is what a row measures.
type operation func(ctx context.Context, c *clientv3.Client) error

type row struct {
	name       string
	prepare    func(ctx context.Context, s *site) (operation, error)
	repeatable bool // one preparation serves all operations
	distant    bool // see the package's comment
	serveOnly  bool // the library does not offer the request

	cpu, time floor.Floor // of the library, as multiples of the plain etcd's
}

// keySet is a group of keys that every store has.
type keySet struct {
	name, prefix    string
	keys, valueSize int
}

var (
	small   = keySet{"100 keys", "/small/", 100, 256}
	large   = keySet{"20,000 keys", "/large/", 20_000, 2048}
	keySets = []keySet{small, large}
)

const (
	leaseTTL       = 3600
	futureRevision = 1 << 40
)

var withPrefix = clientv3.WithPrefix()

func allRows() []row {
	return slices.Concat(keyRows(), listRows(small), listRows(large), txnRows(), watchRows(), leaseRows(), maintenanceRows())
}

// simple returns a row that needs no preparation.
func simple(name string, op operation) row {
	return row{name: name, prepare: func(context.Context, *site) (operation, error) { return op, nil }}
}

// do returns a row that repeats one request of the KV API.
func do(name string, op clientv3.Op) row {
	return simple(name, func(ctx context.Context, c *clientv3.Client) error { return errOf(c.Do(ctx, op)) })
}

// onExisting is like do, for a request that needs its key to exist.
func onExisting(name string, valueSize int, op func(key string) clientv3.Op) row {
	return row{name: name, repeatable: true, prepare: func(ctx context.Context, s *site) (operation, error) {
		key := newName()
		measured := func(ctx context.Context, c *clientv3.Client) error { return errOf(c.Do(ctx, op(key))) }
		return measured, errOf(s.other.Put(ctx, key, load.Value(valueSize)))
	}}
}

// inRotation makes a repeatable row take turns among n preparations, so that its cost does
// not depend on where a few keys happen to lie.
func (r row) inRotation(n int) row {
	prepare := r.prepare
	r.prepare = func(ctx context.Context, s *site) (_ operation, err error) {
		ops := make([]operation, n)
		for i := range ops {
			if ops[i], err = prepare(ctx, s); err != nil {
				return nil, err
			}
		}
		turn := 0
		return func(ctx context.Context, c *clientv3.Client) error {
			turn++
			return ops[turn%n](ctx, c)
		}, nil
	}
	return r
}

func (r row) cpuAtMost(limit float64) row {
	r.cpu = floor.AtMost(limit)
	return r
}

func keyRows() []row {
	key := numbered(small.prefix, 1)
	return []row{
		do("get", clientv3.OpGet(key)),
		do("get, missing", clientv3.OpGet("/none")),
		do("get, serializable", clientv3.OpGet(key, clientv3.WithSerializable())),
		do("get, past", clientv3.OpGet(key, clientv3.WithRev(int64(large.keys/4)))),
		onExisting("get, 1 MiB", 1<<20, func(key string) clientv3.Op { return clientv3.OpGet(key) }),
		do("list, empty", clientv3.OpGet("/none/", withPrefix)),
		do("put", clientv3.OpPut("/put", "v")),
		do("put, PrevKV", clientv3.OpPut("/put", "v", clientv3.WithPrevKV())),
		onExisting("put, IgnoreValue", 1, func(key string) clientv3.Op { return clientv3.OpPut(key, "", clientv3.WithIgnoreValue()) }),
		do("put, 1 MiB", clientv3.OpPut("/big", load.Value(1<<20))),
		do("delete, missing", clientv3.OpDelete("/none")),
		{name: "delete", prepare: func(ctx context.Context, s *site) (operation, error) {
			key := newName()
			op := func(ctx context.Context, c *clientv3.Client) error { return errOf(c.Delete(ctx, key)) }
			return op, errOf(s.other.Put(ctx, key, "v"))
		}},
		deletePrefix(3).cpuAtMost(15),
		deletePrefix(1000),
	}
}

func deletePrefix(keys int) row {
	return row{name: fmt.Sprintf("delete a prefix of %d keys", keys), prepare: func(ctx context.Context, s *site) (operation, error) {
		prefix := newName()
		op := func(ctx context.Context, c *clientv3.Client) error { return errOf(c.Delete(ctx, prefix, withPrefix)) }
		return op, s.fill(ctx, prefix, keys, small.valueSize)
	}}
}

func listRows(set keySet) []row {
	name := "list " + set.name
	list := func(variant string, opts ...clientv3.OpOption) row {
		return do(name+variant, clientv3.OpGet(set.prefix, append(opts, withPrefix)...))
	}
	return []row{
		list(""),
		list(", keys only", clientv3.WithKeysOnly()),
		list(", count only", clientv3.WithCountOnly()),
		list(", limit 10", clientv3.WithLimit(10)),
		list(", keys only, limit 500", clientv3.WithKeysOnly(), clientv3.WithLimit(500)),
		list(", last key", clientv3.WithLastKey()...),
		list(", last modified", clientv3.WithLastRev()...),
		list(", first created", clientv3.WithFirstCreate()...),
		list(", descending", clientv3.WithSort(clientv3.SortByKey, clientv3.SortDescend)),
		list(", by creation", clientv3.WithSort(clientv3.SortByCreateRevision, clientv3.SortAscend)),
		list(", all filtered out", clientv3.WithMinModRev(futureRevision)),
		simple(name+", pages of 500", func(ctx context.Context, c *clientv3.Client) error { return listPages(ctx, c, set.prefix) }),
	}
}

func listPages(ctx context.Context, c *clientv3.Client, prefix string) error {
	end := clientv3.WithRange(clientv3.GetPrefixRangeEnd(prefix))
	var rev int64
	for key := prefix; ; {
		page, err := c.Get(ctx, key, end, clientv3.WithLimit(500), clientv3.WithRev(rev))
		if err != nil || !page.More {
			return err
		}
		key = string(page.Kvs[len(page.Kvs)-1].Key) + "\x00"
		if rev == 0 {
			rev = page.Header.Revision
		}
	}
}

func txnRows() []row {
	compareRange := func(set keySet) row {
		unchanged := clientv3.Compare(clientv3.ModRevision(set.prefix), "<", futureRevision).WithPrefix()
		return do("txn, compare "+set.name, clientv3.OpTxn([]clientv3.Cmp{unchanged}, []clientv3.Op{clientv3.OpPut("/put", "v")}, nil))
	}
	txn := func(name string, n int, op func(i int) clientv3.Op) row {
		return simple(fmt.Sprintf("txn, %d %s", n, name), func(ctx context.Context, c *clientv3.Client) error {
			ops := make([]clientv3.Op, n)
			for i := range ops {
				ops[i] = op(i)
			}
			return errOf(c.Txn(ctx).Then(ops...).Commit())
		})
	}
	get := func(i int) clientv3.Op { return clientv3.OpGet(numbered(small.prefix, i)) }
	put := func(int) clientv3.Op { return clientv3.OpPut(newName(), "v") }
	return []row{
		compareRange(small).cpuAtMost(15),
		compareRange(large),
		txn("gets", 2, get),
		txn("gets", 100, get),
		txn("puts", 2, put),
		txn("puts", 100, put),
		do("txn, put and get", clientv3.OpTxn(nil, []clientv3.Op{clientv3.OpPut("/put", "v"), clientv3.OpGet("/put")}, nil)),
		simple("STM of 2 keys", func(ctx context.Context, c *clientv3.Client) error {
			keys := []string{newName(), newName()}
			return errOf(concurrency.NewSTM(c, func(stm concurrency.STM) error {
				for _, key := range keys {
					stm.Put(key, stm.Get(key)+"v")
				}
				return nil
			}, concurrency.WithAbortContext(ctx)))
		}),
		swapAndDelete("20 callers swap and delete at once, distant", true),
		swapAndDelete("20 callers swap, then delete, distant", false),
	}
}

// swapAndDelete returns a row in which each of 20 callers compares and swaps its own key,
// and deletes its own prefix, five times.
func swapAndDelete(name string, inOneTxn bool) row {
	r := simple(name, func(ctx context.Context, c *clientv3.Client) error {
		return syncutil.FanOut(ctx, 20, func(ctx context.Context, _ int) error {
			key := newName()
			prefix := newName()
			ops := []clientv3.Op{clientv3.OpPut(key, "v")}
			if inOneTxn {
				ops = append(ops, clientv3.OpDelete(prefix, withPrefix))
			}
			var rev int64
			for range 5 {
				resp, err := c.Txn(ctx).If(clientv3.Compare(clientv3.ModRevision(key), "=", rev)).Then(ops...).Commit()
				if err != nil {
					return err
				}
				if !resp.Succeeded {
					return errors.New("the comparison has failed")
				}
				rev = resp.Header.Revision
				if inOneTxn {
					continue
				}
				if _, err := c.Delete(ctx, prefix, withPrefix); err != nil {
					return err
				}
			}
			return nil
		})
	})
	r.distant = true
	r.time = floor.AtMost(15)
	return r
}

// watch opens a watch, calls then once it is created, and waits for a number of events.
func watch(ctx context.Context, c *clientv3.Client, key string, events int, then func() error, opts ...clientv3.OpOption) error {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	for resp := range c.Watch(ctx, key, append(opts, clientv3.WithCreatedNotify())...) {
		err := resp.Err()
		if err == nil && resp.Created && then != nil {
			err = then()
		}
		events -= len(resp.Events)
		if err != nil || events <= 0 {
			return err
		}
	}
	return errors.Join(errors.New("the watch has ended"), ctx.Err())
}

func watchRows() []row {
	// whileWatching returns a row whose watch is open while the other client writes.
	whileWatching := func(name string, puts, events int, opts ...clientv3.OpOption) row {
		return row{name: name, prepare: func(_ context.Context, s *site) (operation, error) {
			return func(ctx context.Context, c *clientv3.Client) error {
				prefix := newName()
				write := func() error { return s.fill(ctx, prefix, puts, large.valueSize) }
				return watch(ctx, c, prefix, events, write, append(opts, withPrefix)...)
			}, nil
		}}
	}
	return []row{
		simple("watch, open and cancel", func(ctx context.Context, c *clientv3.Client) error {
			return watch(ctx, c, newName(), 0, nil, withPrefix)
		}),
		whileWatching("watch, put and event", 1, 1),
		whileWatching("watch, 1000 filtered puts", 1000, 0, clientv3.WithFilterPut()),
		watchPast(3),
		watchPast(1000),
		{name: "watch a key from 600 revisions ago, distant", prepare: changeOneKey, repeatable: true, distant: true, time: floor.AtMost(6)},
	}
}

func watchPast(events int) row {
	return row{name: fmt.Sprintf("watch %d past events", events), prepare: func(ctx context.Context, s *site) (operation, error) {
		prefix := newName()
		before, err := s.other.Get(ctx, prefix)
		if err != nil {
			return nil, err
		}
		return func(ctx context.Context, c *clientv3.Client) error {
			return watch(ctx, c, prefix, events, nil, withPrefix, clientv3.WithRev(before.Header.Revision+1), clientv3.WithPrevKV())
		}, s.fill(ctx, prefix, events, small.valueSize)
	}}
}

// changeOneKey puts a key 600 times, and returns a watch of all these changes.
func changeOneKey(ctx context.Context, s *site) (operation, error) {
	const changes = 600
	key := newName()
	before, err := s.other.Get(ctx, key)
	if err != nil {
		return nil, err
	}
	return func(ctx context.Context, c *clientv3.Client) error {
		return watch(ctx, c, key, changes, nil, clientv3.WithRev(before.Header.Revision+1))
	}, load.Each(ctx, 1, changes, func(ctx context.Context, _ int) error { return errOf(s.other.Put(ctx, key, "v")) })
}

// onLease returns a row whose operation gets a lease to which the other client has attached keys.
func onLease(name string, keys int, op func(context.Context, *clientv3.Client, clientv3.LeaseID) error) row {
	return row{name: name, repeatable: true, prepare: func(ctx context.Context, s *site) (operation, error) {
		lease, err := s.other.Grant(ctx, leaseTTL)
		if err != nil {
			return nil, err
		}
		measured := func(ctx context.Context, c *clientv3.Client) error { return op(ctx, c, lease.ID) }
		return measured, s.fill(ctx, newName(), keys, small.valueSize, clientv3.WithLease(lease.ID))
	}}
}

func leaseRows() []row {
	listKeys := func(keys int) row {
		name := fmt.Sprintf("TimeToLive with %d keys", keys)
		return onLease(name, keys, func(ctx context.Context, c *clientv3.Client, id clientv3.LeaseID) error {
			resp, err := c.TimeToLive(ctx, id, clientv3.WithAttachedKeys())
			if err == nil && len(resp.Keys) != keys {
				err = fmt.Errorf("the lease has %d keys", len(resp.Keys))
			}
			return err
		})
	}
	revoke := func(keys int) row {
		name := fmt.Sprintf("Revoke with %d keys", keys)
		r := onLease(name, keys, func(ctx context.Context, c *clientv3.Client, id clientv3.LeaseID) error {
			return errOf(c.Revoke(ctx, id))
		})
		r.repeatable = false
		return r
	}
	return []row{
		onLease("KeepAliveOnce", 0, func(ctx context.Context, c *clientv3.Client, id clientv3.LeaseID) error {
			return errOf(c.KeepAliveOnce(ctx, id))
		}),
		onLease("TimeToLive", 0, func(ctx context.Context, c *clientv3.Client, id clientv3.LeaseID) error {
			return errOf(c.TimeToLive(ctx, id))
		}),
		simple("TimeToLive, missing", func(ctx context.Context, c *clientv3.Client) error { return errOf(c.TimeToLive(ctx, 12345)) }),
		listKeys(3).inRotation(30).cpuAtMost(15),
		listKeys(1000).cpuAtMost(15),
		revoke(0),
		revoke(3).cpuAtMost(25),
		revoke(1000),
		{name: "lock and unlock", prepare: openSession, repeatable: true},
		// Grant follows Leases, because it leaves a different number of leases on each side.
		simple("Leases", func(ctx context.Context, c *clientv3.Client) error { return errOf(c.Leases(ctx)) }),
		simple("Grant", func(ctx context.Context, c *clientv3.Client) error { return errOf(c.Grant(ctx, leaseTTL)) }),
	}
}

// openSession returns an operation that locks and unlocks a new mutex.
func openSession(ctx context.Context, s *site) (operation, error) {
	session, err := concurrency.NewSession(s.caller.Client, concurrency.WithTTL(leaseTTL), concurrency.WithContext(ctx))
	return func(ctx context.Context, _ *clientv3.Client) error {
		mutex := concurrency.NewMutex(session, newName())
		if err := mutex.Lock(ctx); err != nil {
			return err
		}
		return mutex.Unlock(ctx)
	}, err
}

func maintenanceRows() []row {
	serveOnly := func(name string, op operation) row {
		r := simple(name, op)
		r.serveOnly = true
		return r
	}
	return []row{
		simple("Status", func(ctx context.Context, c *clientv3.Client) error { return errOf(c.Status(ctx, c.Endpoints()[0])) }),
		simple("MemberList", func(ctx context.Context, c *clientv3.Client) error { return errOf(c.MemberList(ctx)) }),
		simple("AlarmList", func(ctx context.Context, c *clientv3.Client) error { return errOf(c.AlarmList(ctx)) }),
		serveOnly("HashKV", func(ctx context.Context, c *clientv3.Client) error { return errOf(c.HashKV(ctx, c.Endpoints()[0], 0)) }),
		serveOnly("Snapshot", func(ctx context.Context, c *clientv3.Client) error {
			resp, err := c.SnapshotWithVersion(ctx)
			if err != nil {
				return err
			}
			return errors.Join(errOf(io.Copy(io.Discard, resp.Snapshot)), resp.Snapshot.Close())
		}),
		// Compact comes last, because other rows read the past.
		{name: "Compact", prepare: func(ctx context.Context, s *site) (operation, error) {
			if err := s.fill(ctx, "/compact/", small.keys, small.valueSize); err != nil {
				return nil, err
			}
			now, err := s.other.Get(ctx, "/compact/")
			return func(ctx context.Context, c *clientv3.Client) error {
				return errOf(c.Compact(ctx, now.Header.Revision, clientv3.WithCompactPhysical()))
			}, err
		}},
	}
}
