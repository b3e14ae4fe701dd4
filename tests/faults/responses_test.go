package faults

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/metaetcd/metaetcd/tests/internal/workload"
)

// TestLostResponses drops one in twenty responses from the members and the
// coordinator after the request was served.
func TestAnswersLost(t *testing.T) {
	b := newBench(t, 3)
	for _, p := range b.processes {
		p.Work(b.load())
		p.wire.lose.Store(50)
	}
	time.Sleep(time.Duration(rounds(4)) * time.Second)
	require.Eventually(t, func() bool { return b.settled() > 0 }, workload.Patience, tick, "no outcome was unknown: the test missed the case it targets")
	var lost int64
	for _, p := range b.processes {
		p.wire.lose.Store(0)
		lost += p.wire.lost.Load()
	}
	b.finish()
	t.Logf("%d responses lost, %d member transactions resolved", lost, b.settled())
}
