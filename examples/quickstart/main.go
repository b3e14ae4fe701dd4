// Command quickstart is a ten-second tour of metaetcd. It starts a coordinator
// and three members as separate etcds, opens two clients, and prints what they
// see.
//
//	make demo
package main

import (
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"os/signal"
	"syscall"
	"time"
)

func main() {
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	err := run(ctx, os.Stdout, 300*time.Millisecond)
	stop()
	if err != nil {
		fmt.Fprintln(os.Stderr, "quickstart:", err)
		os.Exit(1)
	}
}

// timeLimit aborts a tour that hangs.
const timeLimit = 5 * time.Minute

// tour holds the state that the chapters share.
type tour struct {
	out        io.Writer
	slice      time.Duration // duration of each throughput measurement
	cluster    *cluster
	alice, bob *client
}

// run runs the tour and cleans up after it.
func run(ctx context.Context, out io.Writer, slice time.Duration) (err error) {
	ctx, cancel := context.WithTimeout(ctx, timeLimit)
	defer cancel()
	begin := time.Now()
	t := &tour{out: out, slice: slice}
	if t.cluster, err = startCluster(); err != nil {
		return err
	}
	defer func() { err = errors.Join(err, t.cluster.remove()) }()
	if t.alice, err = t.cluster.open(ctx, "alice"); err != nil {
		return err
	}
	defer func() { err = errors.Join(err, t.alice.Close()) }()
	if t.bob, err = t.cluster.open(ctx, "bob"); err != nil {
		return err
	}
	defer func() { err = errors.Join(err, t.bob.Close()) }()
	t.say("A coordinator, and the members ash, birch and cedar: four separate etcd clusters. Alice and Bob each opened")
	t.say("a client of the resulting meta cluster, %s after the start.", since(begin))

	for i, chapter := range []struct {
		title string
		run   func(context.Context) error
	}{
		{"Writes spread over the members, and there is one revision", t.spread},
		{"A list is sorted, and complete at its revision", t.list},
		{"Compare-and-swap: eight workers, and no lost update", t.race},
		{"A watch sees all clients' writes, in order", t.watch},
		{"The past stays readable", t.history},
		{"The coordinator loses everything, and nothing is lost", t.disaster},
		{"128 writers, against one plain etcd on this machine", t.throughput},
	} {
		fmt.Fprintf(out, "\n%d. %s\n", i+1, chapter.title)
		if err := chapter.run(ctx); err != nil {
			return fmt.Errorf("chapter %d: %w", i+1, err)
		}
	}
	fmt.Fprintf(out, "\nThat was %s. The code is in examples/quickstart; docs/architecture explains how it works.\n", since(begin))
	return nil
}

// say prints a line of the transcript.
func (t *tour) say(format string, args ...any) { fmt.Fprintf(t.out, "   "+format+"\n", args...) }

func since(t time.Time) time.Duration { return time.Since(t).Round(10 * time.Millisecond) }
