//go:build unix

package importer

import (
	"os"
	"os/signal"
	"syscall"
)

// notify relays the cutover signal to c.
func notify(c chan<- os.Signal) { signal.Notify(c, syscall.SIGUSR1) }
