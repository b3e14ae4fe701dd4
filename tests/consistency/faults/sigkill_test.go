package faults

import (
	"context"
	"fmt"
	"os"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"golang.org/x/sync/errgroup"

	"github.com/metaetcd/metaetcd/internal/testutil/seed"
	"github.com/metaetcd/metaetcd/internal/testutil/tier"
	"github.com/metaetcd/metaetcd/tests/internal/scenario"
	"github.com/metaetcd/metaetcd/tests/internal/workload"
)

// victimConfig describes a victim: a child that reports its writes on standard output, and
// kills itself with SIGKILL during one.
type victimConfig struct {
	Name  string
	Keys  []string
	DieAt scenario.Point
	Nth   int // of the requests that reach the point
}

// A victim prints one line before each write and one after it.
const (
	tryLine = "try %s %s\n" // key, value
	ackLine = "ack %s %d\n" // value, revision
)

func runVictim(p *scenario.Process, o victimConfig) error {
	p.At(o.DieAt.Matches, o.Nth, scenario.Do(func() {
		p.Crash() // The signal takes a moment.
		_ = syscall.Kill(os.Getpid(), syscall.SIGKILL)
	}))
	for i, key := range o.Keys {
		go func() {
			for n := 0; ; n++ {
				value := fmt.Sprintf("%s-%d-%d", o.Name, i, n)
				_, _ = fmt.Fprintf(os.Stdout, tryLine, key, value)
				resp, err := p.Meta.Put(context.Background(), key, value)
				if err != nil {
					panic(err)
				}
				_, _ = fmt.Fprintf(os.Stdout, ackLine, value, resp.Header.Revision)
			}
		}()
	}
	return nil
}

// TestKilledProcesses kills real processes during their writes, two at a time,
// while others write the same keys. Acknowledged writes survive, and every
// other write takes effect at most once.
func TestKilledProcesses(t *testing.T) {
	tier.Set(t, tier.CI)
	b := newFixture(t, 2)
	b.Work(b.load())
	var keys []string
	for _, g := range b.AllGroups() {
		keys = append(keys, g+"k0", g+"k1")
	}
	ctx, cancel := context.WithTimeout(t.Context(), time.Duration(rounds(5))*time.Minute)
	defer cancel()
	g, ctx := errgroup.WithContext(ctx)
	g.SetLimit(2)
	for i := range tier.Size(9, 192) {
		o := victimConfig{Name: fmt.Sprintf("victim%d", i), Keys: keys, DieAt: writePoints[i%len(writePoints)], Nth: 1 + seed.N(t, 30)}
		g.Go(func() error { return b.runUntilKilled(ctx, o) })
	}
	require.NoError(t, g.Wait())
	b.Finish()
}

// runUntilKilled runs a victim, and records its writes.
func (b *fixture) runUntilKilled(ctx context.Context, o victimConfig) error {
	cmd, err := b.Cluster.StartChild(ctx, o)
	if err != nil {
		return err
	}
	writes := map[string]*workload.Write{}
	for cmd.Output.Scan() {
		var key, value string
		var rev int64
		switch line := cmd.Output.Text() + "\n"; {
		case strings.HasPrefix(line, "try"):
			_, err = fmt.Sscanf(line, tryLine, &key, &value)
			writes[value] = &workload.Write{Client: o.Name, Effects: []workload.Effect{{Key: key, Value: value}}}
		default:
			if _, err = fmt.Sscanf(line, ackLine, &value, &rev); err == nil {
				writes[value].Rev = rev
			}
		}
		if err != nil {
			break
		}
	}
	_ = cmd.Wait()
	for _, w := range writes {
		b.Run.Record(w)
	}
	if s, ok := cmd.ProcessState.Sys().(syscall.WaitStatus); !ok || s.Signal() != syscall.SIGKILL || ctx.Err() != nil {
		return fmt.Errorf("%s did not kill itself: %s", o.Name, cmd.ProcessState)
	}
	return err
}
