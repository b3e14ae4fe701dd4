// Package port chooses the addresses of the servers that tests start.
package port

import (
	"fmt"
	"math/rand/v2"
	"net"
	"strconv"
	"sync"
	"sync/atomic"
)

// Servers keep their port across restarts. It is below the ephemeral range, so
// that no outgoing connection takes it meanwhile.
const (
	firstPort = 10_000
	portCount = 32_768 - firstPort
)

// A port looks free until its server has bound it, so a test process draws each
// once before it repeats any. The order is random to keep clear of other processes.
var (
	portOrder  = sync.OnceValue(func() []int { return rand.Perm(portCount) }) // unseeded: any free port
	portsDrawn atomic.Int64
)

// FreeAddress returns an unused loopback address that is unlikely to be taken
// before the server binds it.
func FreeAddress() (string, error) {
	var last error
	for range 100 {
		port := firstPort + portOrder()[portsDrawn.Add(1)%portCount]
		ln, err := net.Listen("tcp", net.JoinHostPort("127.0.0.1", strconv.Itoa(port)))
		if err == nil {
			return ln.Addr().String(), ln.Close()
		}
		last = err
	}
	return "", fmt.Errorf("no free port: %w", last)
}
