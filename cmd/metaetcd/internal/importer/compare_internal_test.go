package importer

import (
	"context"
	"errors"
	"fmt"
	"io"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"google.golang.org/protobuf/proto"

	"github.com/metaetcd/metaetcd/internal/cluster/topology"
	"github.com/metaetcd/metaetcd/internal/keyspace"
	"github.com/metaetcd/metaetcd/internal/testutil/etcdfake"
)

// somePairs returns n pairs below /a/, and n below /b/.
func somePairs(n int) (pairs []*mvccpb.KeyValue) {
	for _, prefix := range []string{"/a/", "/b/"} {
		for i := range n {
			key := fmt.Appendf(nil, "%s%04d", prefix, i)
			pairs = append(pairs, &mvccpb.KeyValue{Key: key, Value: key, CreateRevision: 2, ModRevision: 5, Version: 3})
		}
	}
	return pairs
}

func sourceOf(pairs []*mvccpb.KeyValue) func(context.Context) sortedPairs {
	return func(context.Context) sortedPairs {
		return func(yield func(*mvccpb.KeyValue, error) bool) {
			for _, kv := range pairs {
				if !yield(kv, nil) {
					return
				}
			}
		}
	}
}

// filledTarget returns two members with the pairs. The first has /a/, and the second /b/.
func filledTarget(t *testing.T, pairs []*mvccpb.KeyValue, via etcdfake.Interceptor) *target {
	t.Helper()
	members := []topology.Member{{Name: "ash", KV: etcdfake.New(2).Client(via)}, {Name: "birch", KV: etcdfake.New(3).Client(via)}}
	rules := []keyspace.Rule{{Prefix: "/a/", Members: []string{"ash"}}, {Prefix: "/b/", Members: []string{"birch"}}}
	filling, err := topology.BeginImport(t.Context(), etcdfake.New(1).Client(nil), members, topology.Spec{Slots: 8, Rules: rules}, "an etcd")
	require.NoError(t, err)
	to := &target{claim: importClaim{filling}, ring: filling.Ring, names: filling.Names, members: []pb.KVClient{members[0].KV, members[1].KV}}
	to.writers = append(to.writers, to.newWriter(0), to.newWriter(1))
	require.NoError(t, to.apply(t.Context(), creations(sourceOf(pairs)(t.Context()))))
	return to
}

func TestComparisonNoticesEveryField(t *testing.T) {
	to := filledTarget(t, somePairs(2), nil)
	require.NoError(t, to.compare(t.Context(), sourceOf(somePairs(2)), io.Discard, 4))
	for name, alter := range map[string]func(kv, next *mvccpb.KeyValue){
		"key":             func(kv, _ *mvccpb.KeyValue) { kv.Key = []byte("/b/0000x") },
		"value":           func(kv, _ *mvccpb.KeyValue) { kv.Value = nil },
		"create revision": func(kv, _ *mvccpb.KeyValue) { kv.CreateRevision++ },
		"mod revision":    func(kv, _ *mvccpb.KeyValue) { kv.ModRevision++ },
		"version":         func(kv, _ *mvccpb.KeyValue) { kv.Version++ },
		"lease":           func(kv, _ *mvccpb.KeyValue) { kv.Lease++ },
		"swapped values":  func(kv, next *mvccpb.KeyValue) { kv.Value, next.Value = next.Value, kv.Value },
	} {
		wanted := somePairs(2)
		alter(wanted[2], wanted[3])
		err := to.compare(t.Context(), sourceOf(wanted), io.Discard, 4)
		require.ErrorIs(t, err, errDiffers, name)
		require.ErrorContains(t, err, `"/b/0000"`, name)
	}
}

func TestComparisonNoticesAKeyOnTheWrongMember(t *testing.T) {
	pairs := somePairs(1)
	to := filledTarget(t, pairs[:1], nil)
	require.NoError(t, to.write(t.Context(), 0, []change{{key: pairs[1].Key, now: pairs[1]}}))
	require.ErrorIs(t, to.compare(t.Context(), sourceOf(pairs), io.Discard, 2), errDiffers)
}

// A source that fails after its last pair has equal digests.
func TestComparisonFailsWithItsSource(t *testing.T) {
	pairs, broken := somePairs(1), errors.New("the source is gone")
	source := func(ctx context.Context) sortedPairs {
		return func(yield func(*mvccpb.KeyValue, error) bool) {
			sourceOf(pairs)(ctx)(yield)
			yield(nil, broken)
		}
	}
	require.ErrorIs(t, filledTarget(t, pairs, nil).compare(t.Context(), source, io.Discard, 2), broken)
}

func TestComparisonReadsTheMembersAtOnce(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const roundTrip = 20 * time.Millisecond
		var requests atomic.Int64
		distant := func(_ context.Context, _ proto.Message, do func() (proto.Message, error)) (proto.Message, error) {
			requests.Add(1)
			time.Sleep(roundTrip)
			return do()
		}
		pairs := somePairs(1000)
		to := filledTarget(t, pairs, distant)
		requests.Store(0)
		began := time.Now()
		require.NoError(t, to.compare(t.Context(), sourceOf(pairs), io.Discard, int64(len(pairs))))
		require.EqualValues(t, requests.Load()/2, time.Since(began)/roundTrip)
	})
}
