package controlplane_test

import (
	"encoding/csv"
	"fmt"
	"net"
	"os"
	"slices"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/metaetcd/metaetcd/internal/testutil/tier"
)

// haproxy is a running HAProxy. Use it only under isolate.
type haproxy struct{ socket string }

// startHAProxy runs HAProxy with a section of its file until the test ends.
func startHAProxy(t *testing.T, section string) haproxy {
	t.Helper()
	const file = "/run/haproxy.cfg"
	p := haproxy{socket: "/run/haproxy.sock"}
	// zero-warning refuses a section that HAProxy would complain of.
	global := "global\n  zero-warning\n  maxconn 1000\n  stats socket " + p.socket + "\n"
	require.NoError(t, os.WriteFile(file, []byte(global+section+"\n"), 0o600))
	program := tier.Tool(t, "haproxy")
	execute(t, program, "-c", "-f", file)
	background(t, "haproxy", program, "-db", "-f", file)
	return p
}

// await waits until HAProxy's checks have found a host UP or DOWN.
func (p haproxy) await(t *testing.T, h *host, want string) {
	t.Helper()
	eventually(t, "HAProxy finds "+h.name+" "+want, func() error {
		stats, err := p.stats()
		if err != nil {
			return err
		}
		for _, row := range stats[1:] {
			field := func(name string) string { return row[slices.Index(stats[0], name)] }
			if field("svname") != h.name {
				continue
			}
			if field("status") != want {
				return fmt.Errorf("it is %s: %s %s", field("status"), field("check_status"), field("last_chk"))
			}
			return nil
		}
		return fmt.Errorf("it has no server %s", h.name)
	})
}

// stats returns HAProxy's table of statistics, with the names of the columns first.
func (p haproxy) stats() ([][]string, error) {
	conn, err := net.Dial("unix", p.socket)
	if err != nil {
		return nil, err
	}
	defer func() { _ = conn.Close() }()
	if _, err := fmt.Fprintln(conn, "show stat"); err != nil {
		return nil, err
	}
	return csv.NewReader(conn).ReadAll()
}
