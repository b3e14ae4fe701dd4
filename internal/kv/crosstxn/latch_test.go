package crosstxn

import (
	"context"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/assert"
	"google.golang.org/protobuf/proto"

	"github.com/metaetcd/metaetcd/internal/kv/commit"
	"github.com/metaetcd/metaetcd/internal/log/mergedlog"
)

// A decision on b times out, and stays in doubt. A transaction on a and b holds the latch of a
// while it waits for the latch of b. A third transaction, on a and d, must get past both.
func TestADecisionInDoubtBlocksNoLatchOfAnotherMember(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w := newTxnHarness(t, "a", "b", "c", "d")
		p := w.start()
		w.setFault(func(ctx context.Context, req proto.Message, do func() (proto.Message, error)) (proto.Message, error) {
			if !decides(req) {
				return do()
			}
			w.setFault(nil)
			<-ctx.Done()
			return nil, ctx.Err()
		})
		w.stamps.resolve = func(commit.Stamp) (mergedlog.Outcome, error) {
			time.Sleep(time.Minute)
			return mergedlog.Outcome{Kind: mergedlog.Dead}, nil
		}
		run := func(members ...int) {
			_, err := p.runTwoPhase(t.Context(), p.newTwoPhaseTxn(w.planOver("v", members...), false))
			assert.NoError(t, err)
		}
		var earlier sync.WaitGroup
		for _, members := range [][]int{{1, 2}, {0, 1}} {
			earlier.Go(func() { run(members...) })
			synctest.Wait()
		}
		began := time.Now()
		run(0, 3)
		assert.Less(t, time.Since(began), p.cfg.Timeout+time.Second)
		earlier.Wait()
	})
}
