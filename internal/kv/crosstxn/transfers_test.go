package crosstxn_test

import (
	"context"
	"errors"
	"fmt"
	"math/rand"
	"strconv"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/prometheus/client_golang/prometheus/testutil"
	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/metaetcd/metaetcd/internal/engine"
	"github.com/metaetcd/metaetcd/internal/etcd/request"
	"github.com/metaetcd/metaetcd/internal/kv/commit"
	"github.com/metaetcd/metaetcd/internal/syncutil"
	"github.com/metaetcd/metaetcd/internal/testutil/etcdfake"
	"github.com/metaetcd/metaetcd/internal/testutil/fakemeta"
	"github.com/metaetcd/metaetcd/internal/testutil/kvtest"
	"github.com/metaetcd/metaetcd/internal/testutil/tier"
)

// bank has accounts on all members, between which processes transfer money.
type bank struct {
	t        *testing.T
	accounts []string
	total    int
}

const deposit = 100

func newBank(t *testing.T, w fakemeta.World, each int) *bank {
	b := &bank{t: t}
	for m := range w.Cluster.Members {
		for n := range each {
			key := w.Key(m, n)
			b.accounts = append(b.accounts, key)
			putAll(t, w.Engine, strconv.Itoa(deposit), key)
			b.total += deposit
		}
	}
	return b
}

// audit reads all accounts at one revision.
func (b *bank) audit(ctx context.Context, e *engine.Engine) (map[string]*pb.RangeResponse, error) {
	req := &pb.TxnRequest{}
	for _, a := range b.accounts {
		req.Success = append(req.Success, request.Range(&pb.RangeRequest{Key: []byte(a)}))
	}
	resp, err := e.Writes.Do(ctx, req)
	if err != nil {
		return nil, err
	}
	all, sum := map[string]*pb.RangeResponse{}, 0
	for i, a := range b.accounts {
		all[a] = resp.Responses[i].GetResponseRange()
		sum += balance(b.t, all[a])
	}
	if sum != b.total {
		b.t.Errorf("there is %d at revision %d, want %d", sum, resp.Header.Revision, b.total)
	}
	return all, nil
}

func balance(t *testing.T, r *pb.RangeResponse) int {
	if len(r.Kvs) == 0 {
		return 0
	}
	n, err := strconv.Atoi(string(r.Kvs[0].Value))
	require.NoError(t, err)
	return n
}

// transfer moves 1 between two accounts if neither has changed since it was
// read. It sometimes deletes an empty account, which is later reopened.
func (b *bank) transfer(ctx context.Context, e *engine.Engine, rng *rand.Rand) error {
	from, to := b.accounts[rng.Intn(len(b.accounts))], b.accounts[rng.Intn(len(b.accounts))]
	if from == to {
		return nil
	}
	all, err := b.audit(ctx, e)
	if err != nil || balance(b.t, all[from]) == 0 {
		return err
	}
	req := &pb.TxnRequest{}
	for _, a := range []string{from, to} {
		mod := int64(0)
		if kvs := all[a].Kvs; len(kvs) > 0 {
			mod = kvs[0].ModRevision
		}
		req.Compare = append(req.Compare, request.ModIs([]byte(a), mod))
	}
	if left := balance(b.t, all[from]) - 1; left > 0 || rng.Intn(2) == 0 {
		req.Success = append(req.Success, kvtest.Put(from, strconv.Itoa(left)))
	} else {
		req.Success = append(req.Success, request.Delete(&pb.DeleteRangeRequest{Key: []byte(from)}))
	}
	req.Success = append(req.Success, kvtest.Put(to, strconv.Itoa(balance(b.t, all[to])+1)))
	resp, err := e.Writes.Do(ctx, req)
	if err != nil || !resp.Succeeded {
		return err
	}
	committed, err := e.Reads.Range(ctx, &pb.RangeRequest{Key: []byte(to), Revision: resp.Header.Revision})
	if err == nil && (len(committed.Kvs) != 1 || committed.Kvs[0].ModRevision != resp.Header.Revision) {
		b.t.Errorf("a transfer to %s was acknowledged at %d, and there is %v", to, resp.Header.Revision, committed.Kvs)
	}
	return err
}

// The total balance is the same at every revision, whichever processes and
// requests fail.
func TestTransfers(t *testing.T) {
	crossed, aborted, seeds, runs := 0.0, 0.0, tier.Size(2, 24), 0
	for seed := range seeds {
		t.Run(fmt.Sprint(seed), func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				p, a := transfers(t, int64(seed))
				crossed, aborted, runs = crossed+p, aborted+a, runs+1
			})
		})
	}
	t.Log(crossed, "cross-member transactions,", aborted, "locks broken")
	if tier.AtNight() && runs == seeds && (crossed < float64(10*seeds) || aborted == 0) {
		t.Errorf("%v cross-member transactions, and %v locks broken: too few for a meaningful test", crossed, aborted)
	}
}

func transfers(t *testing.T, seed int64) (crossed, aborted float64) {
	rng := rand.New(rand.NewSource(seed))
	c := fakemeta.New(t, 2+rng.Intn(2))
	first := c.Open()
	b := newBank(t, fakemeta.World{Cluster: c, Engine: first}, 2+rng.Intn(2))
	var gates []*fakemeta.Gate
	engines := []*engine.Engine{first}
	for range 2 {
		g := &fakemeta.Gate{}
		gates, engines = append(gates, g), append(engines, c.OpenWithGate(g))
	}
	faults := etcdfake.Faults{MaxDelay: time.Duration(1+rng.Intn(5)) * time.Millisecond}
	if rng.Intn(2) == 0 {
		faults.LoseRequest, faults.LoseReply = 0.01, 0.01
	}
	ctx, cancel := context.WithTimeout(t.Context(), 40*time.Second)
	defer cancel()
	var working sync.WaitGroup
	work := func(e *engine.Engine, from, to time.Duration, workers int) {
		for range workers {
			own := rand.New(rand.NewSource(rng.Int63()))
			working.Go(func() {
				time.Sleep(from)
				until, cancel := context.WithTimeout(ctx, to-from)
				defer cancel()
				for until.Err() == nil {
					err := e.RequestError(until, b.transfer(until, e, own))
					if err != nil && until.Err() == nil && !errors.Is(err, commit.ErrUnknown) && !errors.Is(err, syncutil.ErrClosed) {
						t.Error(err)
						return
					}
					time.Sleep(time.Duration(own.Intn(20)) * time.Millisecond)
				}
			})
		}
	}
	for _, g := range append(gates, c.Gates...) {
		g.Set(faults.Interceptor(t))
	}
	// The processes take turns working alone, with some overlap.
	work(engines[1], 0, 3*time.Second, 1+rng.Intn(4))
	work(engines[2], 2800*time.Millisecond, 6*time.Second, 1+rng.Intn(4))
	work(engines[0], time.Duration(5500+rng.Intn(1000))*time.Millisecond, 9*time.Second, 1+rng.Intn(4))
	for i, g := range gates { // Disconnect processes in mid-work, and reconnect some.
		at := time.Duration(3*i)*time.Second + time.Duration(500+rng.Intn(2500))*time.Millisecond
		stays := rng.Intn(2) == 0
		unavailable := time.Duration(rng.Intn(2000)) * time.Millisecond
		working.Go(func() {
			time.Sleep(at)
			thaw := g.Freeze(nil)
			if time.Sleep(unavailable); !stays {
				thaw()
			}
		})
	}
	for range rng.Intn(3) { // Disconnect members from all processes.
		m, at, unavailable := c.Members[rng.Intn(len(c.Members))], rng.Intn(8000), rng.Intn(1500)
		working.Go(func() {
			time.Sleep(time.Duration(at) * time.Millisecond)
			m.SetDown(true)
			time.Sleep(time.Duration(unavailable) * time.Millisecond)
			m.SetDown(false)
		})
	}
	if rng.Intn(3) == 0 { // Close one process in mid-work.
		e, at := engines[1+rng.Intn(2)], 500+rng.Intn(5000)
		working.Go(func() {
			time.Sleep(time.Duration(at) * time.Millisecond)
			e.Process.Close()
		})
	}
	working.Wait()
	for _, e := range engines {
		if e.Stopper.Stopped() {
			require.ErrorIs(t, e.Stopper.Cause(), syncutil.ErrClosed)
		}
		crossed, aborted = crossed+testutil.ToFloat64(e.Process.Metrics.CrossMemberTxns), aborted+testutil.ToFloat64(e.Process.Metrics.Aborts)
	}
	last, stop := context.WithTimeout(t.Context(), 30*time.Second)
	defer stop()
	_, err := b.audit(last, first)
	require.NoError(t, err)
	for _, a := range b.accounts {
		_, err := first.Writes.Do(last, kvtest.PutTxn(a, "0"))
		require.NoError(t, err, "no lock remains")
	}
	return crossed, aborted
}
