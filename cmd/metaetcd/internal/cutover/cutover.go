// Package cutover lets an operator end a command that follows a source, such as
// `metaetcd import --follow`, with Enter or SIGUSR1.
package cutover

import (
	"bufio"
	"context"
	"io"
	"os"
	"os/signal"
	"sync"
	"time"

	"github.com/metaetcd/metaetcd/internal/syncutil"
)

// What a command prints once it has caught up with its source, and once the operator
// has cut over.
const (
	ReadyMessage   = "caught up, and following the source; press Enter, or send SIGUSR1, to cut over"
	CuttingMessage = "cutting over: stop writing to the source; waiting until it is idle"
)

// foregroundInterval is how often a background job looks whether it has got its terminal back.
const foregroundInterval = 200 * time.Millisecond

// Await returns a channel that is closed when in yields a line or SIGUSR1 arrives.
// Call it before any long step, because the signal ends a process that does not await it.
func Await(ctx context.Context, in io.Reader) (cut <-chan struct{}, stop func()) {
	ctx, cancel := context.WithCancel(ctx)
	triggered, signals := make(chan struct{}), make(chan os.Signal, 1)
	trigger := sync.OnceFunc(func() { close(triggered) })
	notify(signals)
	go func() {
		select {
		case <-signals:
			trigger()
		case <-ctx.Done():
		}
	}()
	runOnInBackground()
	go func() { // may run until exit, as a terminal read cannot be interrupted
		if awaitLine(ctx, in) == nil {
			trigger()
		}
	}()
	return triggered, func() {
		signal.Stop(signals)
		cancel()
	}
}

// awaitLine reads a line. In a background job, it waits for the foreground.
func awaitLine(ctx context.Context, in io.Reader) error {
	for lines := bufio.NewReader(in); ; {
		if _, err := lines.ReadString('\n'); !isInBackground(err) {
			return err
		}
		if err := syncutil.Pause(ctx, foregroundInterval); err != nil {
			return err
		}
	}
}
