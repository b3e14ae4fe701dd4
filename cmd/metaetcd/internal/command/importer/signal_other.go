//go:build !unix

package importer

import "os"

// notify does nothing, because this platform has no SIGUSR1.
func notify(chan<- os.Signal) {}
