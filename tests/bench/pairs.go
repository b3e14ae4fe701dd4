package main

import (
	"context"
	"errors"
	"fmt"

	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/metaetcd/metaetcd/internal/cluster/topology"
	"github.com/metaetcd/metaetcd/internal/keyspace"
	"github.com/metaetcd/metaetcd/tests/internal/load"
	"github.com/metaetcd/metaetcd/tests/internal/rig"
)

// hotKeys is small enough that writers contend for the keys.
const hotKeys = 10

// pairer chooses pairs of keys on different members, if there is more than one
// member. A plain etcd gets the same pairs.
type pairer struct {
	ring   *keyspace.Ring
	spread bool
}

func newPairer(members []string) (*pairer, error) {
	r, err := keyspace.NewRing(members, topology.DefaultSlots, keyspace.Policy{Separator: '/'})
	return &pairer{ring: r, spread: len(members) > 1}, err
}

// canPair reports whether two keys can form a pair.
func (p *pairer) canPair(a, b string) bool {
	return a != b && (!p.spread || p.ring.MemberOf([]byte(a)) != p.ring.MemberOf([]byte(b)))
}

// putPairs overwrites two of the first n keys in one transaction.
func putPairs(n int) func(context.Context, *rig.Side, int) (load.Op, error) {
	return func(_ context.Context, s *rig.Side, _ int) (load.Op, error) {
		pairs, err := newPairer(s.Peers)
		return func(ctx context.Context, _ int) error {
			a, b := key(random.IntN(n)), key(random.IntN(n))
			for !pairs.canPair(a, b) {
				b = key(random.IntN(n))
			}
			_, err := s.Txn(ctx).Then(clientv3.OpPut(a, value), clientv3.OpPut(b, value)).Commit()
			return err
		}, err
	}
}

// swapPairs updates each worker's own pairs of keys by compare-and-swap.
func swapPairs(ctx context.Context, s *rig.Side, workers int) (load.Op, error) {
	type state struct {
		pairs [keysPerWorker][2]string
		revs  [keysPerWorker]int64
		turn  int
	}
	pairs, err := newPairer(s.Peers)
	if err != nil {
		return nil, err
	}
	states := make([]state, workers)
	err = load.Each(ctx, loaders, workers, func(ctx context.Context, w int) error {
		for i := range keysPerWorker {
			a := fmt.Sprintf("/bench/pairs/%04d/%d/a", w, i)
			b := a
			for j := 0; !pairs.canPair(a, b); j++ {
				b = fmt.Sprintf("/bench/pairs/%04d/%d/b%d", w, i, j)
			}
			resp, err := s.Txn(ctx).Then(clientv3.OpPut(a, value), clientv3.OpPut(b, value)).Commit()
			if err != nil {
				return err
			}
			states[w].pairs[i], states[w].revs[i] = [2]string{a, b}, resp.Header.Revision
		}
		return nil
	})
	return func(ctx context.Context, worker int) error {
		st := &states[worker]
		st.turn = (st.turn + 1) % keysPerWorker
		var compares []clientv3.Cmp
		var puts []clientv3.Op
		for _, k := range st.pairs[st.turn] {
			compares = append(compares, clientv3.Compare(clientv3.ModRevision(k), "=", st.revs[st.turn]))
			puts = append(puts, clientv3.OpPut(k, value))
		}
		resp, err := s.Txn(ctx).If(compares...).Then(puts...).Commit()
		if err != nil {
			return err
		}
		if !resp.Succeeded {
			return errors.New("a pair has changed, though it has only one writer")
		}
		st.revs[st.turn] = resp.Header.Revision
		return nil
	}, err
}
