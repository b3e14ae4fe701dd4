package history_test

import (
	"context"
	"errors"
	"fmt"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"

	"github.com/metaetcd/metaetcd/internal/bridge"
	"github.com/metaetcd/metaetcd/internal/engine"
	"github.com/metaetcd/metaetcd/internal/format"
	"github.com/metaetcd/metaetcd/internal/testutil/kvtest"
	"github.com/metaetcd/metaetcd/internal/testutil/tier"
)

// damages are the histories that release 0.2 can leave on member 1. Each
// follows the stamps 2 to 9 and uses 10 to 13.
var damages = map[string]struct {
	fault error
	write func(l *legacy)
}{
	"a late part lowers the clock": {format.ErrClockWentBack, func(l *legacy) {
		l.part(0, 0, 10, 1)
		l.put(1, 1, 11)
		l.put(1, 4, 12)
		l.remove(1, 2, 13)
		l.nextEpoch()
		l.part(1, 0, 10, 2)
	}},
	"late parts lower it in two epochs": {format.ErrClockWentBack, func(l *legacy) {
		l.part(0, 0, 10, 1)
		l.part(0, 1, 11, 1)
		l.put(1, 2, 12)
		l.put(1, 4, 13)
		l.nextEpoch()
		l.part(1, 1, 11, 2)
		l.idle(3)
		l.nextEpoch()
		l.part(1, 0, 10, 3)
	}},
	"a late part keeps the next ones from raising it": {format.ErrClockBehind, func(l *legacy) {
		l.put(1, 3, 10)
		for i := range 3 {
			l.part(0, i, int64(11+i), 1)
		}
		l.nextEpoch()
		l.part(1, 0, 11, 2)
		l.part(1, 1, 12, 1)
		l.idle(20)
		l.part(1, 2, 13, 1)
	}},
	"a rejected batch raises it": {format.ErrClockUnnamed, raiseEarly},
}

func raiseEarly(l *legacy) {
	l.part(0, 0, 13, 1)
	l.commit(1, 1, 13, format.Mark{Stamp: 10, Kind: format.MarkPinned})
	l.idle(2)
	l.put(1, 1, 11)
	l.remove(1, 2, 12)
	l.idle(2)
	l.part(1, 0, 13, 1)
}

// damaged returns a cluster with a damaged member and a wiped coordinator.
func damaged(t *testing.T, fault error, write func(l *legacy)) *legacy {
	l := newLegacy(t)
	for i := range 8 {
		l.put(i%2, i/2, int64(2+i))
	}
	write(l)
	l.idle(30)
	require.ErrorIs(t, errors.Join(l.TakeClockFaults()...), fault)
	l.Coordinator.Wipe()
	return l
}

func TestARebuiltClockStartsAboveEveryStampOfADamagedMember(t *testing.T) {
	tier.Set(t, tier.CI)
	for name, d := range damages {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				l := damaged(t, d.fault, d.write)
				e := l.Open()
				l.verify(e, 2)
				key := l.Key(1, 5)
				resp, err := e.Writes.Do(t.Context(), kvtest.PutTxn(key, ""))
				require.NoError(t, err)
				require.Equal(t, l.highest+1, resp.Header.Revision)
				l.highest++
				l.changes = append(l.changes, change{stamp: l.highest, key: key})
				l.verify(l.Open(), 2)
			})
		})
	}
}

func TestDamagedMemberIsReadCorrectlyAroundCompaction(t *testing.T) {
	tier.Set(t, tier.CI)
	compactions := map[string]func(l *legacy, rev int64){
		"by a new process": func(l *legacy, rev int64) {
			_, err := l.Open().Compact(l.t.Context(), &pb.CompactionRequest{Revision: rev})
			require.NoError(l.t, err)
		},
		"by a process that followed the manifests": func(l *legacy, rev int64) {
			l.send(0, kvtest.Put(format.KeyCompacted, format.Number(rev)))
			l.compactMembers(rev)
		},
	}
	for name, d := range damages {
		for by, compact := range compactions {
			for rev := int64(10); rev <= 14; rev++ {
				t.Run(fmt.Sprintf("%s/at %d %s", name, rev, by), func(t *testing.T) {
					synctest.Test(t, func(t *testing.T) {
						l := damaged(t, d.fault, d.write)
						l.put(0, 3, 14)
						before := l.Open()
						l.verifyReads(before, 9) // caches its bisections
						compact(l, rev)
						synctest.Wait()
						l.verify(before, rev)
						after := l.Open()
						l.verify(after, rev)
						_, err := after.Reads.Range(t.Context(), &pb.RangeRequest{Key: []byte("k"), RangeEnd: []byte("l"), Revision: rev - 1})
						require.ErrorIs(t, err, rpctypes.ErrGRPCCompacted)
					})
				})
			}
		}
	}
}

// A reader excuses a clock that is too high only up to the compacted revision.
// Beyond that, the member's state may hold later stamps.
func TestAClockThatIsTooHighDoesNotHideACompaction(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		l := damaged(t, format.ErrClockUnnamed, raiseEarly)
		e := l.Open()
		synctest.Wait()
		l.Members[0].ShowUntil(l.Members[0].Revision()) // the process does not learn of the compaction
		l.send(0, kvtest.Put(format.KeyCompacted, format.Number(13)))
		l.compactMembers(13)
		_, err := e.Reads.Range(t.Context(), &pb.RangeRequest{Key: []byte(l.Key(1, 1)), Revision: 10})
		require.ErrorIs(t, err, rpctypes.ErrGRPCCompacted)
	})
}

// verify compares a process's lists, gets and watches with the model, at the
// present and at every revision from the given one on.
func (l *legacy) verify(e *engine.Engine, from int64) {
	l.verifyReads(e, from)
	l.verifyWatches(e, from)
}

// rangeOf returns the range of a key, or of all keys for the empty one.
func rangeOf(key string) (begin, end []byte) {
	if key == "" {
		return []byte("k"), []byte("l")
	}
	return []byte(key), nil
}

func (l *legacy) verifyReads(e *engine.Engine, from int64) {
	for _, key := range l.keys() {
		begin, end := rangeOf(key)
		read := func(rev int64) map[string]int64 {
			resp, err := e.Reads.Range(l.t.Context(), &pb.RangeRequest{Key: begin, RangeEnd: end, Revision: rev})
			require.NoError(l.t, err, "read of %q at %d", key, rev)
			got := map[string]int64{}
			for _, kv := range resp.Kvs {
				got[string(kv.Key)] = kv.ModRevision
			}
			return got
		}
		require.Equal(l.t, l.at(l.highest, key), read(0), "read of %q at the present", key)
		for rev := l.highest; rev >= from; rev-- {
			require.Equal(l.t, l.at(rev, key), read(rev), "read of %q at %d", key, rev)
		}
	}
}

func (l *legacy) verifyWatches(e *engine.Engine, from int64) {
	for _, key := range l.keys() {
		begin, end := rangeOf(key)
		for rev := l.highest; rev >= from; rev-- {
			if want := l.since(rev, key); len(want) > 0 {
				got := l.watch(e, &pb.WatchCreateRequest{Key: begin, RangeEnd: end, StartRevision: rev, PrevKv: true}, len(want))
				require.Equal(l.t, want, got, "watch of %q from %d", key, rev)
			}
		}
	}
}

type watchService struct {
	pb.UnimplementedWatchServer
	e *engine.Engine
}

func (s watchService) Watch(stream pb.Watch_WatchServer) error { return s.e.Process.Watch(stream) }

// watch returns the first n events of a watch, or those that come in a minute.
func (l *legacy) watch(e *engine.Engine, req *pb.WatchCreateRequest, n int) (got []change) {
	ctx, cancel := context.WithTimeout(l.t.Context(), time.Minute)
	defer cancel()
	stream, err := bridge.WatchClient(watchService{e: e}).Watch(ctx)
	require.NoError(l.t, err)
	require.NoError(l.t, stream.Send(&pb.WatchRequest{RequestUnion: &pb.WatchRequest_CreateRequest{CreateRequest: req}}))
	for len(got) < n {
		resp, err := stream.Recv()
		if err != nil || resp.Canceled {
			break
		}
		for _, ev := range resp.Events {
			got = append(got, change{ev.Kv.ModRevision, string(ev.Kv.Key), ev.Type == mvccpb.Event_DELETE})
		}
	}
	return got
}
