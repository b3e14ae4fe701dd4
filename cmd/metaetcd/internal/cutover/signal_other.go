//go:build !unix

package cutover

import "os"

// notify does nothing, because this platform has no SIGUSR1.
func notify(chan<- os.Signal) {}

// runOnInBackground does nothing, because this platform has no job control.
func runOnInBackground() {}

func isInBackground(error) bool { return false }
