package main

import (
	"context"
	"errors"
	"fmt"
	"path/filepath"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/metaetcd/metaetcd"
)

// operation is one row of TestWorkGrowsAsOnAPlainEtcd.
type operation struct {
	name    string // begins with the method of metaetcd.Client, if it calls one
	allowed allowedGrowth
	once    bool // it is too slow to repeat, or cannot be
	// dependsOn is a step of TestWorkDependsOnWhatItDoesOnAPlainEtcd that is known to cost
	// the operation more bytes than on a plain etcd.
	dependsOn string
	// prepare returns the function whose work is measured.
	prepare func(s *sizedStore) (run func() error)
}

// allowedGrowth says what an operation is compared with.
type allowedGrowth int

const (
	// asMeasured compares each kind of work with that of a plain etcd.
	asMeasured allowedGrowth = iota
	// linear is for an operation in which etcd visits all keys, leases or events
	// without sending or counting them, and for bulk operations that etcd lacks.
	linear
	// constant is for the other operations that etcd lacks.
	constant
)

// just is the prepare of an operation that needs no preparation.
func just(run func(s *sizedStore) error) func(*sizedStore) func() error {
	return func(s *sizedStore) func() error { return func() error { return run(s) } }
}

// inNewcomer is like just, for an operation of a process with nothing in memory.
func inNewcomer(run func(s *sizedStore, via etcdAPI) error) func(*sizedStore) func() error {
	return func(s *sizedStore) func() error {
		via := s.newcomer()
		s.meter.awaitIdle() // A new process compares all leases with their records.
		return func() error { return errors.Join(run(s, via), via.Close()) }
	}
}

func listing(opts ...clientv3.OpOption) func(*sizedStore) func() error {
	return just(func(s *sizedStore) error {
		return errorOf(s.Get(s.ctx, "/keys/", append(opts, clientv3.WithPrefix())...))
	})
}

func streaming(opts ...clientv3.OpOption) func(*sizedStore) func() error {
	return just(func(s *sizedStore) error {
		chunks, err := s.GetStream(s.ctx, "/keys/", append(opts, clientv3.WithPrefix())...)
		require.NoError(s.t, err)
		resp, err := clientv3.GetStreamToGetResponse(chunks)
		require.NoError(s.t, err)
		require.Len(s.t, resp.Kvs, s.n)
		return nil
	})
}

var readOperations = []operation{
	{name: "Get", prepare: just(func(s *sizedStore) error { return errorOf(s.Get(s.ctx, s.key(s.runs))) })},
	{name: "Get, serializable", prepare: just(func(s *sizedStore) error {
		return errorOf(s.Get(s.ctx, s.key(s.runs), clientv3.WithSerializable()))
	})},
	{name: "Get of the past", prepare: inNewcomer(func(s *sizedStore, via etcdAPI) error {
		return errorOf(via.Get(s.ctx, "/hot", clientv3.WithRev(s.middle)))
	})},
	{name: "Get of a few keys", prepare: just(func(s *sizedStore) error {
		return errorOf(s.Get(s.ctx, s.group(s.runs), clientv3.WithPrefix()))
	})},
	{name: "Get of a few keys in the past", prepare: inNewcomer(func(s *sizedStore, via etcdAPI) error {
		return errorOf(via.Get(s.ctx, s.group(0), clientv3.WithPrefix(), clientv3.WithRev(s.middle)))
	})},
	{name: "Get of all keys", prepare: listing()},
	{name: "Get of the first page", prepare: listing(clientv3.WithLimit(100))},
	{name: "Get without values", prepare: listing(clientv3.WithKeysOnly()), allowed: linear},
	{name: "Get without values, uncached", prepare: inNewcomer(func(s *sizedStore, via etcdAPI) error {
		return errorOf(via.Get(s.ctx, "/keys/", clientv3.WithPrefix(), clientv3.WithKeysOnly()))
	}), allowed: linear, once: true, dependsOn: withLargeValues},
	{name: "Get of a count", prepare: listing(clientv3.WithCountOnly())},
	{name: "Get of the last key", prepare: listing(clientv3.WithLastKey()...), allowed: linear},
	{name: "Get of the newest key", prepare: listing(clientv3.WithLastRev()...), allowed: linear},
	{name: "Get with a filter", prepare: listing(clientv3.WithMinModRev(1 << 40)), allowed: linear},
	{name: "Get in pages", prepare: just(func(s *sizedStore) error {
		for from, rev := "/keys/", int64(0); ; {
			page, err := s.Get(s.ctx, from, clientv3.WithRange("/keys0"), clientv3.WithLimit(500), clientv3.WithRev(rev))
			if err != nil || !page.More {
				return err
			}
			from, rev = string(page.Kvs[len(page.Kvs)-1].Key)+"\x00", page.Header.Revision
		}
	})},
	{name: "GetStream", prepare: streaming(), allowed: linear},
	{name: "GetStream without values", prepare: streaming(clientv3.WithKeysOnly()), allowed: linear},
}

var writeOperations = []operation{
	{name: "Put", prepare: just(func(s *sizedStore) error { return errorOf(s.Put(s.ctx, s.key(s.runs), sizedValue)) }), dependsOn: withWatchers},
	{name: "Do", prepare: just(func(s *sizedStore) error {
		return errorOf(s.Do(s.ctx, clientv3.OpPut(s.key(s.runs), sizedValue, clientv3.WithPrevKV())))
	})},
	{name: "Delete", prepare: func(s *sizedStore) func() error {
		s.put("/deleted", "v")
		return func() error { return errorOf(s.Delete(s.ctx, "/deleted")) }
	}},
	{name: "Delete of a range", prepare: func(s *sizedStore) func() error {
		prefix := s.fill()
		return func() error {
			defer s.meter.awaitIdle() // Lease entries are removed in the background.
			return errorOf(s.Delete(s.ctx, prefix, clientv3.WithPrefix()))
		}
	}, allowed: linear},
	{name: "Txn of one key", prepare: just(func(s *sizedStore) error {
		key := s.key(s.runs)
		return errorOf(s.Txn(s.ctx).If(clientv3.Compare(clientv3.Version(key), ">", 0)).Then(clientv3.OpPut(key, sizedValue)).Commit())
	}), dependsOn: withWatchers},
	{name: "Txn of several members", prepare: just(func(s *sizedStore) error {
		var puts []clientv3.Op
		for i := range 16 {
			puts = append(puts, clientv3.OpPut(fmt.Sprint("/spread/", i), "v"))
		}
		return errorOf(s.Txn(s.ctx).Then(puts...).Commit())
	})},
	{name: "Txn that compares a range", prepare: just(func(s *sizedStore) error {
		older := clientv3.Compare(clientv3.ModRevision("/keys/"), "<", 1<<40).WithPrefix()
		return errorOf(s.Txn(s.ctx).If(older).Then(clientv3.OpPut("/compared", "v")).Commit())
	}), allowed: linear},
}

var leaseOperations = []operation{
	{name: "Grant", prepare: just(func(s *sizedStore) error { return errorOf(s.Grant(s.ctx, 3600)) })},
	{name: "Put with a lease of many keys", prepare: withFullLease(func(s *sizedStore, id clientv3.LeaseID) error {
		return errorOf(s.Put(s.ctx, "/attached", "v", clientv3.WithLease(id)))
	})},
	{name: "KeepAliveOnce", prepare: withFullLease(func(s *sizedStore, id clientv3.LeaseID) error {
		return errorOf(s.KeepAliveOnce(s.ctx, id))
	})},
	{name: "KeepAlive", prepare: withFullLease(func(s *sizedStore, id clientv3.LeaseID) error {
		ctx, cancel := context.WithCancel(s.ctx)
		defer cancel()
		renewals, err := s.KeepAlive(ctx, id)
		require.NoError(s.t, err)
		require.NotNil(s.t, <-renewals)
		return nil
	})},
	{name: "TimeToLive", prepare: withFullLease(func(s *sizedStore, id clientv3.LeaseID) error {
		return errorOf(s.TimeToLive(s.ctx, id))
	})},
	{name: "TimeToLive with keys", prepare: withFullLease(func(s *sizedStore, id clientv3.LeaseID) error {
		return errorOf(s.TimeToLive(s.ctx, id, clientv3.WithAttachedKeys()))
	}), allowed: linear},
	{name: "Leases", prepare: just(func(s *sizedStore) error { return errorOf(s.Leases(s.ctx)) }), allowed: linear},
	{name: "Revoke", prepare: func(s *sizedStore) func() error {
		id := s.grant()
		s.put("/revoked", "v", clientv3.WithLease(id))
		return func() error { return errorOf(s.Revoke(s.ctx, id)) }
	}},
	{name: "Revoke of a lease that has lost its key", prepare: func(s *sizedStore) func() error {
		id := s.grant()
		s.put("/revoked", "v", clientv3.WithLease(id))
		s.put("/revoked", "without the lease")
		return func() error { return errorOf(s.Revoke(s.ctx, id)) }
	}},
	{name: "Revoke of many keys", prepare: withFullLease(func(s *sizedStore, id clientv3.LeaseID) error {
		return errorOf(s.Revoke(s.ctx, id))
	}), allowed: linear, dependsOn: withLargeValues},
}

// withFullLease is like just, for an operation on a lease whose keys grow with the store.
func withFullLease(run func(s *sizedStore, id clientv3.LeaseID) error) func(*sizedStore) func() error {
	return func(s *sizedStore) func() error {
		id := s.grant()
		s.fill(clientv3.WithLease(id))
		return func() error { return run(s, id) }
	}
}

var watchOperations = []operation{
	{name: "Watch", prepare: just(func(s *sizedStore) error {
		ctx, cancel := context.WithCancel(s.ctx)
		defer cancel()
		key := fmt.Sprint("/watched/", s.runs)
		events := s.Watch(ctx, key)
		s.put(key, "v")
		require.Len(s.t, (<-events).Events, 1)
		return nil
	})},
	{name: "RequestProgress", prepare: just(func(s *sizedStore) error { return s.RequestProgress(s.ctx) })},
	{name: "Watch of all history", prepare: inNewcomer(func(s *sizedStore, via etcdAPI) error {
		return s.receive(via, s.n, "/keys/", clientv3.WithPrefix())
	}), allowed: linear, once: true},
	{name: "Watch of a quiet range's history", prepare: inNewcomer(func(s *sizedStore, via etcdAPI) error {
		s.put("/quiet/end", "v")
		return s.receive(via, 1, "/quiet/", clientv3.WithPrefix())
	}), allowed: linear, once: true},
	{name: "Watch of a key's history", prepare: inNewcomer(func(s *sizedStore, via etcdAPI) error {
		return s.receive(via, hotWrites, "/hot")
	}), allowed: linear, once: true},
	{name: "Watch of history on many streams", prepare: inNewcomer(func(s *sizedStore, via etcdAPI) error {
		errs := make(chan error)
		for group := range s.n / 10 {
			go func() { errs <- s.receive(via, 10, s.group(group), clientv3.WithPrefix()) }()
		}
		var err error
		for range s.n / 10 {
			err = errors.Join(err, <-errs)
		}
		return err
	}), allowed: linear},
}

// metaOperations need a meta cluster.
var metaOperations = []operation{
	{name: "New", prepare: just(func(s *sizedStore) error { return s.newcomer().Close() }), allowed: linear},
	{name: "Revision", prepare: just(func(s *sizedStore) error { return errorOf(s.client.Revision(s.ctx)) }), allowed: constant},
	// Each call searches the next keys for foreign ones, so only the first is the same in both stores.
	{name: "Health", prepare: just(func(s *sizedStore) error { return s.client.Health(s.ctx) }), allowed: linear, once: true},
	{name: "Topology", prepare: just(func(s *sizedStore) error { return errorOf(s.client.Topology(s.ctx)) }), allowed: constant},
	{name: "UpdateMembers", prepare: just(func(s *sizedStore) error {
		return s.client.UpdateMembers(s.ctx, s.client.MemberClients()...)
	}), allowed: linear},
	{name: "check", prepare: just(func(s *sizedStore) error {
		succeed(s.t, append(flagsOf(s.cluster), "check")...)
		return nil
	}), allowed: linear, once: true},
	{name: "snapshot save", prepare: just(func(s *sizedStore) error {
		saveSized(s)
		return nil
	}), allowed: linear, once: true},
	{name: "import", prepare: func(s *sizedStore) func() error {
		args := append(flagsOf(s.newCluster()), "import", "--from", saveSized(s))
		return func() error {
			succeed(s.t, args...)
			return nil
		}
	}, allowed: linear, once: true},
	{name: "backup run", prepare: just(func(s *sizedStore) error {
		stop := startBackup(s.t, s.t.TempDir(), flagsOf(s.cluster)...)
		s.fill()
		stop()
		return nil
	}), allowed: linear, once: true},
	{name: "PlanReshard", prepare: func(s *sizedStore) func() error {
		to := metaetcd.Layout{Members: s.client.MemberClients()[:2]}
		return func() error { return errorOf(s.client.PlanReshard(s.ctx, to)) }
	}, allowed: linear, once: true},
	{name: "AbortReshard", prepare: func(s *sizedStore) func() error {
		ctx, cancel := context.WithCancel(s.ctx)
		defer cancel()
		slowly := metaetcd.Rebalance{BytesPerSecond: int64(s.n * len(sizedValue) / 20), OnProgress: func(p metaetcd.Progress) {
			if p.Keys > 0 {
				cancel()
			}
		}}
		require.ErrorIs(s.t, s.client.RemoveMember(ctx, s.cluster.Members[2].Name(), slowly), context.Canceled)
		return func() error { return s.client.AbortReshard(s.ctx) }
	}, allowed: linear, once: true},
	{name: "AddMember", prepare: func(s *sizedStore) func() error {
		spare := s.cluster.Spare()
		joining := metaetcd.Member{Name: spare.Name(), Client: spare.Client(s.t)}
		return func() error { return s.client.AddMember(s.ctx, joining, metaetcd.Rebalance{}) }
	}, allowed: linear, once: true},
	{name: "RemoveMember", prepare: just(func(s *sizedStore) error {
		return s.client.RemoveMember(s.ctx, s.cluster.Members[2].Name(), metaetcd.Rebalance{})
	}), allowed: linear, once: true},
	{name: "Reshard, with a GetStream in each phase", prepare: func(s *sizedStore) func() error {
		to := metaetcd.Layout{Members: s.client.MemberClients(), Sharding: metaetcd.Sharding{Segments: 2}}
		listed, list := map[metaetcd.Phase]bool{}, streaming()(s)
		listOnce := func(p metaetcd.Progress) {
			if !listed[p.Phase] {
				listed[p.Phase] = true
				assert.NoError(s.t, list())
			}
		}
		return func() error { return s.client.Reshard(s.ctx, to, metaetcd.Rebalance{OnProgress: listOnce}) }
	}, allowed: linear, once: true},
}

func saveSized(s *sizedStore) (file string) {
	file = filepath.Join(s.t.TempDir(), "snapshot.db")
	succeed(s.t, append(flagsOf(s.cluster), "snapshot", "save", file)...)
	return file
}

// compaction comes last, because the other operations need the history.
var compaction = operation{name: "Compact", prepare: func(s *sizedStore) func() error {
	rev := s.put("/compacted", "v")
	return func() error { return errorOf(s.Compact(s.ctx, rev)) }
}}
