package nodes

import (
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/metaetcd/metaetcd/internal/testutil/tier"
)

// Both authorities are replaced as the page says. Clients write after each host's
// change, so no mixture of old and new files is an outage.
func TestAuthoritiesAreReplaced(t *testing.T) {
	tier.Set(t, tier.NodeChanges)
	followPage(t, func(w *world) {
		d, first := w.newDrill(nil), w.hosts[0]
		p := w.procedure("operations/secure.md", "CA rotation")
		first.shell("cp /etc/metaetcd/pki/user.pem /root/old-user.pem")
		giveOut := func(restart bool) {
			script(w.T, `cp --recursive "$1/pki" "$2"`, first.etc, w.dir) // to the clients
			for _, h := range w.hosts {
				if h != first {
					first.shell("scp -q -r /etc/metaetcd/pki " + h.id + ":/etc/metaetcd")
				}
				if restart {
					w.restartInTurn(h)
				}
				d.restart() // with new connections
			}
		}
		accepts := func(user string) bool {
			_, failed := first.console().enter(
				"curl --silent --fail --cacert /etc/metaetcd/pki/users-ca.crt --cert " + user + " https://host-2:2379/version")
			return !failed
		}

		p.run(1)
		output, failed := first.console().enter(
			"metaetcd certificates replace-authority switch --config /etc/metaetcd/metaetcd.yaml --authorities /root/authorities")
		require.True(t, failed, output)
		require.Contains(t, output, "do not trust the new CA yet")
		giveOut(true)
		p.run(3)
		giveOut(false)
		require.True(t, accepts("/root/old-user.pem"))
		p.run(5)
		giveOut(true)
		require.False(t, accepts("/root/old-user.pem"))
		require.True(t, accepts("/etc/metaetcd/pki/user.pem"))
		d.verify(false)
	})
}
