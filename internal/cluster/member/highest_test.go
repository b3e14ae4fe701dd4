package member_test

import (
	"context"
	"testing"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/protobuf/proto"

	"github.com/metaetcd/metaetcd/internal/cluster/member"
	"github.com/metaetcd/metaetcd/internal/format"
	"github.com/metaetcd/metaetcd/internal/kv/translate"
	"github.com/metaetcd/metaetcd/internal/testutil/etcdfake"
	"github.com/metaetcd/metaetcd/internal/testutil/kvtest"
)

// HighestStamp sends no request in the first epoch, and searches for the start
// of a later epoch once.
func TestHighestStampSearchesEachEpochOnce(t *testing.T) {
	s, requests := etcdfake.New(1), 0
	s.KeepHistory()
	m := member.New(member.Config{
		MaxTxnOps: 128, OnRevision: func(int, int64) {}, OnRequest: func(int, string, error) {},
		KV: s.Client(func(_ context.Context, _ proto.Message, do func() (proto.Message, error)) (proto.Message, error) {
			requests++
			return do()
		}),
	})
	var clock format.ClockRecord
	commit := func(epoch int64) {
		clock = format.ClockRecord{Epoch: epoch, Highest: clock.Highest + 1}
		_, err := s.Client(nil).Txn(t.Context(), kvtest.Txn(
			kvtest.Put(format.KeyClock, clock.Value()), translate.PutManifest(format.MarksOf(format.MarkAbandoned, clock.Highest)...),
		))
		require.NoError(t, err)
	}
	cost := func() int {
		requests = 0
		stamp, err := m.HighestStamp(t.Context(), s.Revision(), clock)
		require.NoError(t, err)
		require.Equal(t, clock.Highest, stamp)
		return requests
	}
	for range 20 {
		commit(1)
	}
	require.Zero(t, cost())
	commit(2)
	require.NotZero(t, cost())
	commit(2)
	require.Zero(t, cost())

	// If the revision is compacted, the current one is used.
	commit(3)
	rev, old := s.Revision(), clock
	commit(3)
	_, err := s.Client(nil).Compact(t.Context(), &pb.CompactionRequest{Revision: s.Revision()})
	require.NoError(t, err)
	stamp, err := m.HighestStamp(t.Context(), rev, old)
	require.NoError(t, err)
	require.Equal(t, clock.Highest, stamp)
}
