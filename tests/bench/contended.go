package main

import (
	"context"
	"fmt"
	"strconv"

	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/metaetcd/metaetcd/internal/cluster/topology"
	"github.com/metaetcd/metaetcd/internal/keyspace"
	"github.com/metaetcd/metaetcd/tests/internal/load"
	"github.com/metaetcd/metaetcd/tests/internal/rig"
)

// increment increments one of n counters on the same member by a get and a
// compare-and-swap, and retries on a conflict. Only successful increments count
// as operations.
func increment(n int) func(context.Context, *rig.Side, int) (load.Op, error) {
	return func(_ context.Context, s *rig.Side, _ int) (load.Op, error) {
		counters, err := onOneMember(s.Peers, n)
		return func(ctx context.Context, _ int) error {
			k := counters[random.IntN(n)]
			for {
				swapped, err := incrementOnce(ctx, s, k)
				if swapped || err != nil {
					return err
				}
			}
		}, err
	}
}

func incrementOnce(ctx context.Context, s *rig.Side, k string) (bool, error) {
	resp, err := s.Get(ctx, k)
	if err != nil {
		return false, err
	}
	count, rev := 0, int64(0)
	if len(resp.Kvs) == 1 {
		rev = resp.Kvs[0].ModRevision
		if count, err = strconv.Atoi(string(resp.Kvs[0].Value)); err != nil {
			return false, err
		}
	}
	swap, err := s.Txn(ctx).If(clientv3.Compare(clientv3.ModRevision(k), "=", rev)).Then(clientv3.OpPut(k, strconv.Itoa(count+1))).Commit()
	return err == nil && swap.Succeeded, err
}

// onOneMember returns n keys that are stored on the first member.
func onOneMember(members []string, n int) ([]string, error) {
	r, err := keyspace.NewRing(members, topology.DefaultSlots, keyspace.Policy{Separator: '/'})
	if err != nil {
		return nil, err
	}
	var keys []string
	for i := 0; len(keys) < n; i++ {
		if k := fmt.Sprintf("/bench/counters/%d", i); r.MemberOf([]byte(k)) == 0 {
			keys = append(keys, k)
		}
	}
	return keys, nil
}
