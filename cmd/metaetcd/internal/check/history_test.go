package check_test

import (
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/metaetcd/metaetcd"
	"github.com/metaetcd/metaetcd/internal/manifest"
	"github.com/metaetcd/metaetcd/internal/record"
)

// Each damage of the record `clock` is found, and the advice clears the finding.
func TestADamagedClockRecordIsFound(t *testing.T) {
	w := newWorld(t)
	w.cfg.History = 1000
	m := w.members[1]
	// followAdvice writes a key on the member and compacts behind that write.
	followAdvice := func() {
		cli, err := metaetcd.New(t.Context(), metaetcd.Config{
			Coordinator: w.cfg.Coordinator, Members: w.cfg.Members, Sharding: metaetcd.Sharding{Slots: slots},
		})
		require.NoError(t, err)
		defer func() { require.NoError(t, cli.Close()) }()
		var rev int64
		for _, its := range []bool{false, false, true, false} {
			resp, err := cli.Put(t.Context(), w.on(1, its), "v")
			require.NoError(t, err)
			rev = resp.Header.Revision
		}
		_, err = cli.Compact(t.Context(), rev)
		require.NoError(t, err)
	}
	// commit names a stamp, and puts the record if it has an epoch.
	commit := func(e manifest.Entry, clock record.ClockRecord) {
		ops := []clientv3.Op{clientv3.OpPut(record.KeyManifest, string(manifest.Encode(e)))}
		if clock.Epoch > 0 {
			ops = append(ops, clientv3.OpPut(record.KeyClock, string(clock.Value())))
		}
		_, err := m.Txn(t.Context()).Then(ops...).Commit()
		require.NoError(t, err)
	}
	// prepare leaves the member's record one below the cluster's revision.
	prepare := func() record.ClockRecord {
		followAdvice()
		require.Empty(t, w.check(), "a compacted cluster is correct")
		clock, err := record.ParseClock(w.get(m, record.KeyClock))
		require.NoError(t, err)
		return clock
	}
	require.Empty(t, w.check())

	clock := prepare()
	commit(manifest.Entry{Stamp: clock.Highest, Kind: manifest.Pinned}, record.ClockRecord{Epoch: clock.Epoch, Highest: clock.Highest + 1})
	found := w.check()
	require.Len(t, found, 1)
	require.Contains(t, found[0], "member-1 "+manifest.ErrClockUnnamed.Error())

	clock = prepare()
	commit(manifest.Entry{Stamp: clock.Highest + 1, Kind: manifest.Surrendered}, record.ClockRecord{})
	found = w.check()
	require.Len(t, found, 1)
	require.Contains(t, found[0], "member-1 "+manifest.ErrClockBehind.Error())

	clock = prepare()
	_, err := w.cfg.Coordinator.Delete(t.Context(), "\x00", clientv3.WithFromKey())
	require.NoError(t, err)
	cli, err := metaetcd.New(t.Context(), metaetcd.Config{Coordinator: w.cfg.Coordinator, Members: w.cfg.Members, Sharding: metaetcd.Sharding{Slots: slots}})
	require.NoError(t, err)
	require.NoError(t, cli.Close())
	epoch, _, err := record.ParsePair(w.get(m, record.KeyFence))
	require.NoError(t, err)
	require.Greater(t, epoch, clock.Epoch)
	part := manifest.Part{Index: 1, Shares: []manifest.Share{{Member: w.ring.Number(0), Parts: 1}, {Member: w.ring.Number(1), Parts: 1}}}
	commit(manifest.Entry{Stamp: 5, Kind: manifest.Parted, Part: part}, record.ClockRecord{Epoch: epoch, Highest: 5})
	found = w.check()
	require.Len(t, found, 2, "keys and slots above the record are not reported as lost data")
	require.Contains(t, strings.Join(found, "\n"), "member-1 "+manifest.ErrClockWentBack.Error())
	w.cfg.History = 0
	found = w.check()
	require.Len(t, found, 1)
	require.Contains(t, found[0], "member-1 its record `clock` stands at 5")

	w.cfg.History = 1000
	prepare()
}
