package commit_test

import (
	"bytes"
	"context"
	"fmt"
	"slices"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/metaetcd/metaetcd/internal/format"
	"github.com/metaetcd/metaetcd/internal/kv/commit"
	"github.com/metaetcd/metaetcd/internal/kv/translate"
	"github.com/metaetcd/metaetcd/internal/testutil/kvtest"
	"github.com/metaetcd/metaetcd/internal/testutil/tier"
)

// requiresSingleWriter reports whether a request requires that no other process
// has written.
func requiresSingleWriter(req *pb.TxnRequest) bool {
	return slices.ContainsFunc(req.Compare, func(c *pb.Compare) bool { return string(c.Key) == format.KeyManifest })
}

// recordSingleWriter records, for each request that writes a key, whether it is
// a single-writer batch.
func (m *member) recordSingleWriter() (relied *[]bool) {
	relied = &[]bool{}
	m.setFault(func(_ context.Context, req *pb.TxnRequest, do func() (*pb.TxnResponse, error)) (*pb.TxnResponse, error) {
		if len(written(req)) > 0 {
			*relied = append(*relied, requiresSingleWriter(req))
		}
		time.Sleep(time.Millisecond)
		return do()
	})
	return relied
}

// putSome puts a key n times in sequence.
func (p *process) putSome(key string, n int) {
	p.c.t.Helper()
	for i := range n {
		_, err := p.write(ctx, kvtest.PutTxn(key, fmt.Sprint(i)))
		require.NoError(p.c.t, err)
		synctest.Wait() // the response arrives before the queue is idle
	}
}

// A process that detects no other writer drops its guards. Once another process
// writes, it restores them and checks less often.
func TestSingleWriterDropsGuards(t *testing.T) {
	bubble(t, 1, func(t *testing.T, c *cluster) {
		p, other := c.start(nil), c.start(nil)
		p.SetSingleWriterLimits(2, 3)
		relied := c.members[0].recordSingleWriter()
		keys := c.keysOn(0, 2)
		p.putSome(keys[0], 8)
		// Three batches do not check, one starts checking, two find no other
		// writer, and the remaining ones are single-writer batches.
		require.Equal(t, []bool{false, false, false, false, false, false, true, true}, *relied)
		require.Zero(t, p.rejected)

		_, err := other.write(ctx, kvtest.PutTxn(keys[0], "theirs"))
		require.NoError(t, err)
		*relied = nil
		r, err := p.try(ctx, kvtest.PutTxn(keys[0], "mine"))
		require.NoError(t, err)
		require.False(t, r.Outcome.Committed)
		require.True(t, r.Outcome.WithBatch)
		p.putSome(keys[0], 7)
		require.Equal(t, []bool{true, false, false, false, false, false, false, true}, *relied)
		require.Equal(t, 1, p.rejected)

		_, err = other.write(ctx, kvtest.PutTxn(keys[1], "theirs"))
		require.NoError(t, err)
		p.putSome(keys[0], 1)
		require.Equal(t, 2, p.rejected, "whatever they write")
		p.stop()
		other.stop()
		c.requireResolved(p, other)
	})
}

// A queue that is about to become the single writer does not overlook another
// process's put between two of its commits.
func TestSingleWriterNoticesAnEarlierWrite(t *testing.T) {
	bubble(t, 1, func(t *testing.T, c *cluster) {
		p, other := c.start(nil), c.start(nil)
		p.SetSingleWriterLimits(3, 0)
		keys := c.keysOn(0, 2)
		p.putSome(keys[0], 3)
		_, err := other.write(ctx, kvtest.PutTxn(keys[0], "theirs"))
		require.NoError(t, err)
		relied := c.members[0].recordSingleWriter()
		p.putSome(keys[1], 6)
		require.Contains(t, *relied, true)
		r, err := p.try(ctx, kvtest.PutTxn(keys[0], "mine"))
		require.NoError(t, err)
		require.False(t, r.Outcome.Committed, "it was built on what was there before")
		synctest.Wait()
		p.stop()
		other.stop()
		c.requireResolved(p, other)
	})
}

// A slot's guard is omitted once it has succeeded, until another process
// writes. A canary keeps the guard.
func TestSlotsWithoutGuards(t *testing.T) {
	for _, canary := range []bool{false, true} {
		bubble(t, 1, func(t *testing.T, c *cluster) {
			other := c.start(nil)
			p := c.start(nil, func(cfg *commit.Config) {
				if cfg.Canary = nil; canary {
					cfg.Canary = func(_ int, key []byte) { t.Errorf("the canary has found %q", key) }
				}
			})
			p.SetSingleWriterLimits(1, 0)
			keys := c.keysOn(0, 2)
			slot := c.ring.Slot([]byte(keys[0]))
			var last *pb.TxnRequest
			c.members[0].setFault(func(_ context.Context, req *pb.TxnRequest, do func() (*pb.TxnResponse, error)) (*pb.TxnResponse, error) {
				last = req
				return do()
			})
			n := 0
			guarded := func() bool { // reports whether a put of a new key guards the slot
				for n++; c.ring.Slot(fmt.Append(nil, n)) != slot; {
					n++
				}
				p.putSome(fmt.Sprint(n), 1)
				require.True(t, requiresSingleWriter(last))
				return slices.ContainsFunc(last.Compare, func(c *pb.Compare) bool { return bytes.Equal(c.Key, format.SlotKey(slot)) })
			}
			for range 2 {
				p.putSome(keys[1], 20)
				require.True(t, guarded())
				require.Equal(t, canary, guarded())
				other.putSome(keys[0], 1)
			}
			p.stop()
			other.stop()
			c.requireResolved(p, other)
		})
	}
}

// An operation commits even if it has one compare too many for the planned form
// of its batch.
func TestSingleWriterTakesLargeOperations(t *testing.T) {
	bubble(t, 1, func(t *testing.T, c *cluster) {
		p := c.start(nil, func(cfg *commit.Config) { cfg.MaxTxnOps = 10 })
		p.SetSingleWriterLimits(1, 1)
		relied := c.members[0].recordSingleWriter()
		keys := c.keysOn(0, 4)
		p.putSome(keys[0], 5)
		large := kvtest.PutTxn(keys[0], "")
		for _, key := range keys[1:] {
			large = withCompare(key, large)
		}
		*relied = nil
		a, b := p.later(ctx, large), p.later(ctx, kvtest.PutTxn(keys[1], ""))
		a.committed(c)
		b.committed(c)
		require.Equal(t, []bool{true, true}, *relied)
		require.Zero(t, p.rejected)
		p.stop()
		c.requireResolved(p)
	})
}

// The queue does not mistake its own concurrent marks for another process's
// writes.
func TestSingleWriterMarksStamps(t *testing.T) {
	bubble(t, 1, func(t *testing.T, c *cluster) {
		p := c.start(nil)
		keys := c.keysOn(0, 2)
		p.putSome(keys[0], 1)
		p.SetSingleWriterLimits(1, 0)
		c.members[0].setFault(func(_ context.Context, req *pb.TxnRequest, do func() (*pb.TxnResponse, error)) (*pb.TxnResponse, error) {
			resp, err := do()
			if len(written(req)) == 0 {
				// so that this response follows that of the concurrent batch
				time.Sleep(time.Millisecond)
			}
			return resp, err
		})
		_, op := c.op(kvtest.PutTxn(keys[0], ""))
		op.Build = func(int64, int, *translate.SingleWriter) (*translate.Guarded, error) { return nil, errNothing }
		_, err := p.Do(ctx, 0, op)
		require.ErrorIs(t, err, errNothing)
		synctest.Wait()
		p.putSome(keys[1], 1)
		time.Sleep(2 * time.Millisecond)
		require.Equal(t, []format.MarkKind{format.MarkAbandoned}, c.markKinds(3))
		relied := c.members[0].recordSingleWriter()
		p.putSome(keys[1], 4)
		require.Equal(t, []bool{false, true, true, true}, *relied)
		p.stop()
		c.requireResolved(p)
	})
}

// If only round trips count, a single writer is not much slower for any kind of
// transaction: it has one batch in flight instead of two, but that batch is
// twice as large.
func TestSingleWriterIsNotSlow(t *testing.T) {
	tier.Set(t, tier.CI)
	const callers = 150
	for _, x := range []struct{ puts, size int }{{1, 1}, {20, 1}, {1, 20 << 10}} {
		t.Run(fmt.Sprint(x), func(t *testing.T) {
			applied := map[bool]int{}
			for _, alone := range []bool{false, true} {
				bubble(t, 1, func(t *testing.T, c *cluster) {
					c.members[0].setFault(func(_ context.Context, _ *pb.TxnRequest, do func() (*pb.TxnResponse, error)) (*pb.TxnResponse, error) {
						time.Sleep(2 * time.Millisecond)
						return do()
					})
					p := c.start(nil, func(cfg *commit.Config) { cfg.MaxTxnOps = 128 })
					if !alone {
						p.SetSingleWriterLimits(1, 1<<30)
					}
					keys, began := c.keysOn(0, callers*x.puts), time.Now()
					var all sync.WaitGroup
					var mu sync.Mutex
					for i := range callers {
						all.Go(func() {
							for time.Since(began) < 100*time.Millisecond {
								req := &pb.TxnRequest{}
								for _, key := range keys[i*x.puts : (i+1)*x.puts] {
									req.Success = append(req.Success, kvtest.PutTxn(key, string(make([]byte, x.size))).Success...)
								}
								_, err := p.write(ctx, req)
								mu.Lock()
								applied[alone]++
								mu.Unlock()
								if err != nil {
									t.Error(err)
									return
								}
							}
						})
					}
					all.Wait()
					p.stop()
				})
			}
			require.Greater(t, applied[true], applied[false]/2)
		})
	}
}
