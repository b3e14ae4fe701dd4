package history_test

import (
	"fmt"
	"maps"
	"slices"
	"testing"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/metaetcd/metaetcd/internal/etcd/request"
	"github.com/metaetcd/metaetcd/internal/format"
	"github.com/metaetcd/metaetcd/internal/keyspace"
	"github.com/metaetcd/metaetcd/internal/testutil/fakemeta"
	"github.com/metaetcd/metaetcd/internal/testutil/kvtest"
)

// legacy writes member revisions as release 0.2 does, while no process
// runs, and keeps a model of what they mean.
type legacy struct {
	*fakemeta.Cluster
	t       *testing.T
	ring    *keyspace.Ring
	epoch   int64
	changes []change
	created map[string]int64
	named   [2]map[int64]int64 // by member and its revision: the highest stamp named there
	highest int64
}

// change is a put or a delete of a key.
type change struct {
	stamp   int64
	key     string
	deleted bool
}

func (c change) String() string { return fmt.Sprintf("%s@%d deleted=%t", c.key, c.stamp, c.deleted) }

func newLegacy(t *testing.T) *legacy {
	l := &legacy{Cluster: fakemeta.New(t, 2), t: t, epoch: 1, created: map[string]int64{}, named: [2]map[int64]int64{{}, {}}}
	l.Open().Process.Close()
	var err error
	l.ring, err = keyspace.NewRing([]string{fakemeta.Name(0), fakemeta.Name(1)}, l.Slots, keyspace.Policy{Segments: 1})
	require.NoError(t, err)
	return l
}

func (l *legacy) send(member int, ops ...*pb.RequestOp) int64 {
	resp, err := l.Members[member].Client(nil).Txn(l.t.Context(), &pb.TxnRequest{Success: ops})
	require.NoError(l.t, err)
	return resp.Header.Revision
}

// commit sends a manifest with its effects, and raises `clock` to a stamp.
func (l *legacy) commit(member int, epoch, clock int64, e format.Mark, ops ...*pb.RequestOp) {
	value := format.ClockRecord{Epoch: epoch, Highest: clock}.Value()
	raise := request.Txn(&pb.TxnRequest{
		Compare: []*pb.Compare{request.ValueBelow([]byte(format.KeyClock), value)},
		Success: []*pb.RequestOp{kvtest.Put(format.KeyClock, value)},
	})
	l.named[member][l.send(member, append(ops, kvtest.Put(format.KeyManifest, format.EncodeManifest(e)), raise)...)] = e.Stamp
	l.highest = max(l.highest, e.Stamp)
}

// putAs puts the member's n-th key.
func (l *legacy) putAs(member, n int, epoch int64, e format.Mark) {
	key := l.Key(member, n)
	if l.created[key] == 0 {
		l.created[key] = e.Stamp
	}
	e.Names = []format.Name{{Touch: format.TouchPut, Op: e.Part.Index, Key: []byte(key)}}
	l.commit(member, epoch, e.Stamp, e, kvtest.Put(key, format.Header{Stamp: e.Stamp, Create: l.created[key]}.Value([]byte("v"))))
	l.changes = append(l.changes, change{stamp: e.Stamp, key: key})
}

func (l *legacy) put(member, n int, stamp int64) {
	l.putAs(member, n, l.epoch, format.Mark{Stamp: stamp, Kind: format.MarkCommitted})
}

// part sends a member's part of a transaction whose primary is member 0.
func (l *legacy) part(member, n int, stamp, epoch int64) {
	shares := []format.PartCount{{Member: l.ring.Number(0), Parts: 1}, {Member: l.ring.Number(1), Parts: 1}}
	l.putAs(member, n, epoch, format.Mark{Stamp: stamp, Kind: format.MarkPart, Part: format.Part{Index: member, Counts: shares}})
}

func (l *legacy) remove(member, n int, stamp int64) {
	key := l.Key(member, n)
	e := format.Mark{Stamp: stamp, Kind: format.MarkCommitted, Names: []format.Name{{Touch: format.TouchDelete, Key: []byte(key)}}}
	l.commit(member, l.epoch, stamp, e,
		request.Delete(&pb.DeleteRangeRequest{Key: []byte(key)}), kvtest.Put(format.SlotKey(l.ring.Slot([]byte(key))), format.Number(stamp)))
	delete(l.created, key)
	l.changes = append(l.changes, change{stamp: stamp, key: key, deleted: true})
}

// idle adds revisions without a stamp to member 1, so that a bisection probes
// among them.
func (l *legacy) idle(revisions int) {
	for range revisions {
		l.send(1, kvtest.Put(format.KeyManifest, format.EncodeManifest()))
	}
}

// nextEpoch raises the members' epoch and keeps their fences, as a rebuild does.
func (l *legacy) nextEpoch() {
	l.epoch++
	for i, m := range l.Members {
		_, fence, err := format.ParsePair(m.Get(format.KeyFence))
		require.NoError(l.t, err)
		l.send(i, kvtest.Put(format.KeyFence, format.Pair(l.epoch, fence)))
	}
}

// compactMembers compacts each member where a process that has followed the
// manifests does for Compact(rev).
func (l *legacy) compactMembers(rev int64) {
	for i, m := range l.Members {
		at := m.Revision()
		for memberRev, stamp := range l.named[i] {
			if stamp >= rev {
				at = min(at, memberRev-1)
			}
		}
		_, err := m.Client(nil).Compact(l.t.Context(), &pb.CompactionRequest{Revision: at})
		require.NoError(l.t, err)
	}
}

// since returns the changes from a revision on, in the order of their stamps.
// An empty key stands for all keys.
func (l *legacy) since(rev int64, key string) []change {
	all := slices.DeleteFunc(slices.Clone(l.changes), func(c change) bool { return c.stamp < rev || key != "" && c.key != key })
	slices.SortStableFunc(all, func(a, b change) int { return int(a.stamp - b.stamp) })
	return all
}

// at returns the modification revision of each key that exists at a revision.
func (l *legacy) at(rev int64, key string) map[string]int64 {
	state := map[string]int64{}
	for _, c := range l.since(0, key) {
		if c.stamp > rev {
			break
		}
		if state[c.key] = c.stamp; c.deleted {
			delete(state, c.key)
		}
	}
	return state
}

// keys returns every key that was written, and the empty one.
func (l *legacy) keys() []string {
	keys := map[string]bool{"": true}
	for _, c := range l.changes {
		keys[c.key] = true
	}
	return slices.Sorted(maps.Keys(keys))
}
