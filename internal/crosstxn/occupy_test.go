package crosstxn_test

import (
	"context"
	"fmt"
	"slices"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/prometheus/client_golang/prometheus/testutil"
	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/protobuf/proto"

	"github.com/metaetcd/metaetcd/internal/commit"
	"github.com/metaetcd/metaetcd/internal/engine"
	"github.com/metaetcd/metaetcd/internal/etcdfake"
	"github.com/metaetcd/metaetcd/internal/fakemeta"
	"github.com/metaetcd/metaetcd/internal/record"
	"github.com/metaetcd/metaetcd/internal/request"
)

// putAll puts a value at some keys in one transaction.
func putAll(t *testing.T, e *engine.Engine, value string, keys ...string) int64 {
	t.Helper()
	req := &pb.TxnRequest{}
	for _, k := range keys {
		req.Success = append(req.Success, request.Put(&pb.PutRequest{Key: []byte(k), Value: []byte(value)}))
	}
	resp, err := e.Writes.Do(t.Context(), req)
	require.NoError(t, err)
	return resp.Header.Revision
}

// occupy makes transactions until the process needs no locks for them.
func occupy(t *testing.T, w fakemeta.World, e *engine.Engine) {
	t.Helper()
	before := testutil.ToFloat64(e.Metrics.Passages)
	for i := 0; testutil.ToFloat64(e.Metrics.Passages) == before; i++ {
		require.Less(t, i, 1000)
		putAll(t, e, fmt.Sprint(i), w.Key(0, 0), w.Key(1, 0))
		time.Sleep(10 * time.Millisecond)
	}
}

func get(t *testing.T, e *engine.Engine, key string) string {
	t.Helper()
	resp, err := e.Reads.Range(t.Context(), &pb.RangeRequest{Key: []byte(key)})
	require.NoError(t, err)
	if len(resp.Kvs) == 0 {
		return ""
	}
	return string(resp.Kvs[0].Value)
}

func TestTransactionsWithoutLocks(t *testing.T) {
	fakemeta.Run(t, 2, func(t *testing.T, w fakemeta.World) {
		a, b := w.Key(0, 0), w.Key(1, 0)
		occupy(t, w, w.Engine)
		last := int64(0)
		for i := range 100 {
			rev := putAll(t, w.Engine, fmt.Sprint("v", i), a, b)
			require.Greater(t, rev, last)
			last = rev
			require.Equal(t, fmt.Sprint("v", i), get(t, w.Engine, a))
			require.Equal(t, fmt.Sprint("v", i), get(t, w.Engine, b))
		}
		require.GreaterOrEqual(t, testutil.ToFloat64(w.Metrics.Passages), 100.0)
		other := w.Open()
		putAll(t, other, "other", b)
		require.Equal(t, "other", get(t, w.Engine, b))
		putAll(t, w.Engine, "mine", a, b)
		require.Equal(t, "mine", get(t, other, a))
	})
}

// cutOff freezes what a process sends to a member from the next decision on, which is carried out before, or behind the thaw, or never.
func cutOff(g *fakemeta.Gate, landed bool) (thaw func()) {
	done, frozen := make(chan struct{}), false
	var mu sync.Mutex
	g.Set(func(ctx context.Context, req proto.Message, do func() (proto.Message, error)) (proto.Message, error) {
		txn, _ := req.(*pb.TxnRequest)
		mu.Lock()
		decides := !frozen && slices.ContainsFunc(txn.GetSuccess(), func(op *pb.RequestOp) bool { return record.KindOf(op.GetRequestPut().GetKey()) == record.Txn })
		frozen = frozen || decides
		hangs := frozen
		mu.Unlock()
		if !hangs {
			return do()
		}
		if decides && landed {
			if _, err := do(); err != nil {
				return nil, err
			}
		}
		select {
		case <-done:
		case <-ctx.Done():
			return nil, ctx.Err()
		}
		if decides && landed {
			return nil, etcdfake.ErrLost
		}
		return do()
	})
	return sync.OnceFunc(func() { close(done) })
}

// Where the member that decides goes away, the others are given back, but for what the transaction needs there: that is locked until it is known
// whether it is decided. Others find that out as well, if the process has gone.
func TestDoubtsKeepTheirSlots(t *testing.T) {
	for _, landed := range []bool{true, false} {
		for _, gone := range []bool{true, false} {
			t.Run(fmt.Sprintf("landed %v, gone %v", landed, gone), func(t *testing.T) {
				fakemeta.Run(t, 2, func(t *testing.T, w fakemeta.World) {
					a, b, free := w.Key(0, 0), w.Key(1, 0), w.Key(1, 1)
					other := w.OpenApart(&fakemeta.Gate{})
					occupy(t, w, w.Engine)
					before := testutil.ToFloat64(w.Metrics.Passages)
					thaw := cutOff(w.Gates[0], landed)
					defer thaw()
					done := begin(t, w.Engine, &pb.TxnRequest{Success: []*pb.RequestOp{put(a, "in doubt"), put(b, "in doubt")}})
					synctest.Wait()
					began := time.Now()
					putAll(t, other, "free", free)
					require.Less(t, time.Since(began), 3*time.Second, "nobody needs the member that is away")
					if gone {
						for _, g := range []*fakemeta.Gate{w.Gates[1], w.Cluster.Clock} {
							defer g.Freeze(nil)()
						}
					} else {
						behind := begin(t, other, &pb.TxnRequest{Success: []*pb.RequestOp{{Request: &pb.RequestOp_RequestPut{
							RequestPut: &pb.PutRequest{Key: []byte(b), Value: []byte("behind"), PrevKv: true},
						}}}})
						thaw()
						require.NoError(t, <-done)
						require.NoError(t, <-behind)
						require.Equal(t, "in doubt", get(t, other, a))
						past := history(t, other, b)
						if past = past[len(past)-2:]; !landed {
							slices.Sort(past)
							slices.Reverse(past)
						}
						require.Equal(t, []string{"in doubt", "behind"}, past, "it was locked")
						if landed {
							require.Equal(t, before+1, testutil.ToFloat64(w.Metrics.Passages))
						}
					}
					putAll(t, other, "last", b)
					require.Equal(t, "last", get(t, other, b))
					if gone && landed {
						require.Equal(t, "in doubt", get(t, other, a))
						require.NotZero(t, testutil.ToFloat64(other.Metrics.RollForwards))
					}
					putAll(t, other, "both", a, b)
					require.Equal(t, "both", get(t, other, b))
				})
			})
		}
	}
}

// history is what a key has been, from its creation on.
func history(t *testing.T, e *engine.Engine, key string) (values []string) {
	t.Helper()
	for rev := int64(0); ; {
		resp, err := e.Reads.Range(t.Context(), &pb.RangeRequest{Key: []byte(key), Revision: rev})
		require.NoError(t, err)
		if len(resp.Kvs) == 0 {
			return values
		}
		values = slices.Insert(values, 0, string(resp.Kvs[0].Value))
		rev = resp.Kvs[0].ModRevision - 1
	}
}

// What a process has put itself may have been overwritten before it occupies the member, though its stream does not show that yet.
func TestWhatOthersHavePutIsRead(t *testing.T) {
	fakemeta.Run(t, 2, func(t *testing.T, w fakemeta.World) {
		a, b := w.Key(0, 1), w.Key(1, 1)
		other := w.OpenApart(&fakemeta.Gate{})
		m := w.Cluster.Members[1]
		m.ShowUntil(m.Revision())
		mine := putAll(t, w.Engine, "mine", b)
		putAll(t, other, "other", b)
		occupy(t, w, w.Engine)
		for _, key := range []string{a, b} { // whichever decides
			resp, err := w.Writes.Do(t.Context(), &pb.TxnRequest{
				Compare: []*pb.Compare{request.ModIs([]byte(b), mine)},
				Success: []*pb.RequestOp{put(a, "wrong"), put(b, "wrong")}, Failure: []*pb.RequestOp{put(key, "right"), put(w.Key(0, 2), "right")},
			})
			require.NoError(t, err)
			require.False(t, resp.Succeeded)
		}
		m.ShowUntil(0)
		require.Equal(t, "right", get(t, w.Engine, b))
	})
}

// A process that does not come back is followed by another one, which lands what it had decided.
func TestOccupationsEnd(t *testing.T) {
	for _, read := range []bool{true, false} {
		t.Run(fmt.Sprint("read ", read), func(t *testing.T) { occupationEnds(t, read) })
	}
}

func occupationEnds(t *testing.T, read bool) {
	fakemeta.Run(t, 3, func(t *testing.T, w fakemeta.World) {
		a, b := w.Key(0, 0), w.Key(2, 0)
		other := w.OpenApart(&fakemeta.Gate{})
		occupy(t, w, w.Engine)
		putAll(t, w.Engine, "known", a, b)
		time.Sleep(10 * time.Millisecond)
		var thaws []func()
		for _, g := range append(slices.Clone(w.Gates[1:]), w.Cluster.Clock) {
			thaws = append(thaws, g.Freeze(nil)) // the decision lands, and its other part does not
		}
		defer func() {
			for _, thaw := range thaws {
				thaw()
			}
		}()
		require.NoError(t, <-begin(t, w.Engine, &pb.TxnRequest{Success: []*pb.RequestOp{put(a, "decided"), put(b, "decided")}}))
		thaws = append(thaws, w.Gates[0].Freeze(nil))
		began := time.Now()
		if read {
			require.Equal(t, "decided", get(t, other, b))
			require.Less(t, time.Since(began), time.Second, "readers need no stamp")
		}
		putAll(t, other, "next", a, b)
		require.Less(t, time.Since(began), 5*time.Second)
		require.Equal(t, "next", get(t, other, a))
		past := history(t, other, b)
		require.Equal(t, []string{"decided", "next"}, past[len(past)-2:])
		require.NotZero(t, testutil.ToFloat64(other.Metrics.Aborts))
	})
}

// Transactions that are decided by one request share a record, which a later one removes: nothing is sent for that alone.
func TestDecisionsShareARecord(t *testing.T) {
	const n = 8
	fakemeta.Run(t, 2, func(t *testing.T, w fakemeta.World) {
		occupy(t, w, w.Engine)
		var mu sync.Mutex
		most, removed, alone := 0, 0, 0
		look := func(_ context.Context, req proto.Message, do func() (proto.Message, error)) (proto.Message, error) {
			mu.Lock()
			defer mu.Unlock()
			txn, ok := req.(*pb.TxnRequest)
			if !ok {
				return do()
			}
			gone := 0
			for _, op := range txn.Success {
				if put := op.GetRequestPut(); record.KindOf(put.GetKey()) == record.Txn {
					d, err := record.ParseDecision(put.Value)
					require.NoError(t, err)
					most = max(most, 1+len(d.With))
				}
				if record.KindOf(op.GetRequestDeleteRange().GetKey()) == record.Txn {
					gone++
				}
			}
			if removed += gone; gone > 0 && gone == len(txn.Success)-1 {
				alone++
			}
			return do()
		}
		for _, g := range w.Gates {
			g.Set(look)
		}
		for i := range 20 {
			var all sync.WaitGroup
			for k := range n {
				all.Go(func() { putAll(t, w.Engine, fmt.Sprint(i), w.Key(0, k), w.Key(1, k)) })
			}
			all.Wait()
		}
		mu.Lock()
		require.Greater(t, most, 1)
		require.NotZero(t, removed)
		require.Zero(t, alone)
		mu.Unlock()
		time.Sleep(time.Second)
		for _, m := range w.Cluster.Members {
			for _, k := range m.Keys() {
				require.NotEqual(t, record.Txn, record.KindOf([]byte(k)))
			}
		}
		for k := range n {
			require.Equal(t, "19", get(t, w.Engine, w.Key(1, k)))
		}
	})
}

// A record stays until the last part of all its transactions has landed.
func TestASharedRecordStaysForTheLast(t *testing.T) {
	fakemeta.Run(t, 3, func(t *testing.T, w fakemeta.World) {
		occupy(t, w, w.Engine)
		for n := range 4 { // what it knows it need not read
			putAll(t, w.Engine, "known", w.Key(0, n), w.Key(1, n), w.Key(2, n))
		}
		held := make(chan struct{})
		w.Gates[0].Set(func(_ context.Context, _ proto.Message, do func() (proto.Message, error)) (proto.Message, error) {
			<-held
			return do()
		})
		var all sync.WaitGroup
		write := func(member, n int) {
			all.Go(func() { putAll(t, w.Engine, "decided", w.Key(0, n), w.Key(member, n)) })
			synctest.Wait()
		}
		write(1, 1) // the others wait for it, and travel together
		write(1, 2)
		write(2, 3)
		thaw := w.Gates[2].Freeze(nil)
		close(held)
		all.Wait()
		time.Sleep(250 * time.Millisecond)
		records := 0
		for _, k := range w.Cluster.Members[0].Keys() {
			if record.KindOf([]byte(k)) != record.Txn {
				continue
			}
			records++
			d, err := record.ParseDecision(w.Cluster.Members[0].Get(k))
			require.NoError(t, err)
			require.Len(t, d.With, 1)
		}
		require.Equal(t, 1, records)
		thaw()
		require.Equal(t, "decided", get(t, w.Engine, w.Key(2, 3)))
	})
}

// A member is given back behind the flight that is out, and the next one leaves when that is answered: either would be refused otherwise.
func TestAMemberIsGivenBackBetweenFlights(t *testing.T) {
	const slow = commit.PauseMost * 3 / 5
	fakemeta.Run(t, 2, func(t *testing.T, w fakemeta.World) {
		other := w.OpenApart(&fakemeta.Gate{})
		occupy(t, w, w.Engine)
		time.Sleep(time.Second) // until nothing else is on its way
		key := w.Key(0, 0)
		var flights atomic.Int64
		w.Gates[0].Set(func(_ context.Context, req proto.Message, do func() (proto.Message, error)) (proto.Message, error) {
			txn, _ := req.(*pb.TxnRequest)
			for _, op := range txn.GetSuccess() {
				switch string(op.GetRequestPut().GetKey()) {
				case key:
					if flights.Add(1) == 1 {
						time.Sleep(slow)
					}
				case record.KeyLock:
					resp, err := do()
					time.Sleep(slow)
					return resp, err
				}
			}
			return do()
		})
		wanted := make(chan error, 1)
		time.AfterFunc(time.Millisecond, func() {
			_, err := other.Writes.Put(t.Context(), &pb.PutRequest{Key: []byte(w.Key(1, 1))})
			wanted <- err
		})
		began := time.Now()
		putAll(t, w.Engine, "before", key)
		putAll(t, w.Engine, "behind", key)
		require.EqualValues(t, 2, flights.Load())
		require.Equal(t, 2*slow, time.Since(began))
		require.NoError(t, <-wanted)
	})
}
