// Package cutover lets an operator end a command that follows a source, such as
// `metaetcd import --follow`, with Enter or SIGUSR1.
//
// Leases keep expiring after the writers have stopped, and they expire in the copy too.
// So the deletes of their keys do not count as writes. A revocation causes the same
// events, but the copy would bring its keys back. [Expiries] therefore notes how long
// each lease has left, and a delete is excused only if its lease has ended and could
// have expired by then. For example, if a lease had 40 seconds left and is gone 5
// seconds later, a client has revoked it.
//
// Two revocations go unnoticed, and their leases expire in the copy: that of a lease
// without keys, and that of a lease whose time was up anyway. A run that resumes a
// sealed import takes the remaining times from the coordinator's timers. It cannot do
// so for a lease that was renumbered, or that had at most 30 seconds left.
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
