package metaetcdtest

import (
	"math/rand/v2"
	"net"
	"strconv"
	"sync"
	"sync/atomic"
)

// Servers use ports below the ephemeral range.
const (
	firstPort = 10_000
	portCount = 32_768 - firstPort
)

// A port looks free until its server has bound it, so a test process draws each
// once before it repeats any. The order is random to keep clear of other processes.
var (
	portOrder  = sync.OnceValue(func() []int { return rand.Perm(portCount) })
	portsDrawn atomic.Int64
)

// freeAddr returns an unused address that is unlikely to be taken before the
// server binds it.
func freeAddr() (string, error) {
	var last error
	for range 100 {
		port := firstPort + portOrder()[portsDrawn.Add(1)%portCount]
		ln, err := net.Listen("tcp", net.JoinHostPort("127.0.0.1", strconv.Itoa(port)))
		if err == nil {
			return ln.Addr().String(), ln.Close()
		}
		last = err
	}
	return "", last
}
