package nodes

import (
	"slices"
	"testing"

	"github.com/metaetcd/metaetcd/internal/testutil/tier"
)

// These tests follow docs/operations/node.md.

// followPage is isolate with the page's host names.
func followPage(t *testing.T, test func(*world)) {
	tier.Tool(t, "curl")
	isolate(t, func(w *world) {
		w.useNames()
		test(w)
	})
}

func (w *world) restartInTurn(hosts ...*host) {
	p := w.procedure("Restart the nodes")
	for _, h := range hosts {
		p.run(1, "host-1", h.id)
	}
}

// list changes the hosts in the file, and issues no certificates.
func (w *world) list(hosts ...*host) {
	w.hosts = hosts
	w.write(w.config(), w.file(hosts...))
}

func TestGrowAndShrink(t *testing.T) {
	tier.Set(t, tier.NodeChanges)
	followPage(t, func(w *world) {
		all := append(slices.Clone(w.hosts), w.newHost(), w.newHost())
		l, _ := w.startAlone()
		add, remove := w.procedure("Add hosts"), w.procedure("Remove hosts")
		for _, n := range []int{3, 5} {
			l.survive("two hosts are added", nothing, func() {
				w.list(all[:n]...)
				add.run(1)
				add.run(2, "host-4", all[n-2].id, "host-5", all[n-1].id)
				w.restartInTurn(all[:n-2]...)
				add.run(4)
			})
			l.restart()
		}
		l.survive("two hosts are removed", nothing, func() {
			remove.run(1)
			remove.run(1, "host-5", "host-4")
			w.list(all[:3]...)
			w.restartInTurn(w.hosts...)
			remove.run(3)
		})
		l.survive("one of the three is off", func() {
			all[0].powerOff()
			l.awaitWrites()
		}, func() { all[0].start() })
	})
}
