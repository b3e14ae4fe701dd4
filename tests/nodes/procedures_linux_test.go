package nodes

import (
	"os"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/metaetcd/metaetcd/internal/testutil/tier"
	"github.com/metaetcd/metaetcd/tests/internal/release"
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

func TestStatusAndSetAside(t *testing.T) {
	tier.Set(t, tier.NodeChanges)
	followPage(t, func(w *world) {
		l, h := w.running(), w.hosts[0]
		l.survive("a host is off", func() {
			w.hosts[2].powerOff()
			w.procedure("Look at all servers").run(1)
			w.fail("node", "status", "--config", w.config())
		}, func() { w.hosts[2].start() })

		p, before := w.procedure("Set a server's data aside"), h.status("ash").Header.MemberId
		l.survive("data is set aside", nothing, func() {
			joined := h.actions("join", "ash")
			p.run(1)
			w.await("a join", func() bool { return h.actions("join", "ash") > joined })
			w.await("the join to end", func() bool {
				_, err := w.call("node", "status", "--config", w.config())
				return err == nil
			})
		})
		require.NotEqual(t, before, h.status("ash").Header.MemberId)
		require.Len(t, h.aside("ash"), 1)
		p.run(2)
		require.Empty(t, h.aside("ash"))
	})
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

// Three of five voters still have a quorum, but no reserve.
func TestFileShrinksWithoutForget(t *testing.T) {
	tier.Set(t, tier.NodeChanges)
	followPage(t, func(w *world) {
		gone := []*host{w.newHost(), w.newHost()}
		w.hosts = append(w.hosts, gone...)
		w.configure("")
		l := w.running()
		l.survive("two hosts leave only the file", func() {
			w.list(w.hosts[:3]...)
			for _, h := range w.hosts {
				h.stop()
				h.start()
				h.awaitLogOf("ash", "which the file does not list", "metaetcd node forget")
				l.awaitWrites()
			}
			each(gone, (*host).powerOff)
			require.Equal(t, 1, w.hosts[0].gauge("server_stuck", "ash"))
			require.Contains(t, w.fail("node", "status", "--config", w.config()), "metaetcd node forget")
			l.awaitWrites()
		}, func() {
			each(gone, func(h *host) { w.succeed("node", "forget", h.name, "--config", w.config()) })
		})
		w.succeed("node", "status", "--config", w.config())
	})
}

// Each step has nodes of both releases, and a fault that they must heal together.
func TestUpgrade(t *testing.T) {
	tier.Set(t, tier.NodeChanges)
	old := releasedCommand(t, release.Fifth)
	followPage(t, func(w *world) {
		w.configure(serveOnEachHost)
		for _, h := range w.hosts {
			h.release = old
			h.nodeFlags = []string{"--serve"}
			h.withPrivateMemory()
		}
		l, p := w.running(), w.procedure("Upgrade")
		l.release = old
		l.restart()
		for i, h := range w.hosts {
			before := identities(h)
			l.survive(h.id+" is upgraded", nothing, func() {
				p.run(1, "host-1", h.id)
				h.underUnit()
				p.run(2, "host-1", h.id)
				p.run(3, "host-1", h.id)
			})
			require.Equal(t, before, identities(h))
			if i == len(w.hosts)-1 {
				break
			}
			for _, replaced := range []*host{h, w.hosts[2]} {
				l.survive(replaced.id+" gets new disks", func() {
					replaced.powerOff()
					replaced.wipe(w.members()...)
				}, func() { replaced.start() })
			}
			l.survive("the power fails", func() { each(w.hosts, (*host).powerOff) }, func() { each(w.hosts, start) })
		}
		l.survive("a host goes back to the old release", w.hosts[0].stop, func() {
			w.hosts[0].release = old
			w.hosts[0].start()
		})
	})
}

// move returns a host at a new address, with the disks of h.
func (h *host) move() *host {
	h.unplug()
	moved := h.newHost()
	require.NoError(h, os.Remove(moved.dir))
	script(h.T, `cp --archive --sparse=always "$1" "$2"`, h.dir, moved.dir)
	return moved
}

func TestOneHostGetsANewAddress(t *testing.T) {
	tier.Set(t, tier.NodeChanges)
	followPage(t, func(w *world) {
		l, old, p := w.running(), w.hosts[2], w.procedure("One host gets a new address")
		oldFile := w.write(w.path("old.yaml"), strings.ReplaceAll(w.file(w.hosts...), "pki/", "old-pki/"))
		require.NoError(t, os.CopyFS(w.path("old-pki"), os.DirFS(w.path("pki"))))
		l.survive("it moves", nothing, func() {
			p.run(1)
			w.list(w.hosts[0], w.hosts[1], old.move())
			p.run(2)
			p.run(3)
			w.restartInTurn(w.hosts[:2]...)
		})
		l.restart()
		l.survive("the old host returns with the old file", func() {
			old.start("--config", oldFile)
			old.awaitLogOf("ash", "complete without this server")
		}, nothing)
	})
}

// bestSurvivor returns the host that `node status` names for a member.
func (w *world) bestSurvivor(member string) string {
	for line := range strings.Lines(w.fail("node", "status", "--config", w.config())) {
		if cells := strings.Split(line, ", "); cells[0] == member && strings.Contains(line, "the best survivor;") {
			return cells[1]
		}
	}
	w.Fatalf("%s has no best survivor", member)
	return ""
}

func TestAllHostsGetNewAddresses(t *testing.T) {
	tier.Set(t, tier.NodeChanges)
	followPage(t, func(w *world) {
		l, p := w.running(), w.procedure("All hosts get new addresses")
		// This records the endpoints in the topology, where they will be outdated.
		w.succeed("member", "update", "--config", w.config(), "ash="+endpoints("ash", w.hosts...), "birch="+endpoints("birch", w.hosts...))
		l.survive("they move", l.end, func() {
			p.run(1)
			w.list(w.hosts[0].move(), w.hosts[1].move(), w.hosts[2].move())
			p.run(2)
			p.run(3)
			var renames []string
			for _, name := range w.members() {
				force := func(on string) string {
					return on + "$ metaetcd node force " + name + " --config /etc/metaetcd/metaetcd.yaml --host " + on
				}
				renames = append(renames, force("host-4"), force(w.bestSurvivor(name)))
			}
			p.run(4, renames...)
			w.awaitVoters()
			p.run(5)
			l.begin()
		})
	})
}

// goOnAlone follows the procedure until the third host serves. It returns the lost keys.
func (l *load) goOnAlone(p *procedure) []string {
	for step := 1; step <= 4; step++ {
		p.run(step)
	}
	l.awaitWrites()
	lost := l.lost()
	l.Log("force has lost", len(lost), "writes")
	return lost
}

// The commands run outside the unit, so they cannot see a private tmpfs. The lost hosts are
// only cut off. Against the page's advice, both return at once, with a quorum of their own.
func TestHostsReturnAfterForce(t *testing.T) {
	tier.Set(t, tier.NodeChanges)
	t.Parallel()
	for name, mounts := range map[string]func(*host){"unit": (*host).underUnit, "private": (*host).withPrivateMemory} {
		t.Run(name, func(t *testing.T) {
			followPage(t, func(w *world) {
				each(w.hosts, mounts)
				l, lost, survivor := w.running(), w.hosts[:2], w.hosts[2]
				each(lost, (*host).unplug)
				p := w.procedure("Two of three hosts are lost")
				l.goOnAlone(p)
				coordinator, members := survivor.coordinatorID(), identities(survivor)
				l.survive("both return", nothing, func() {
					each(lost, func(h *host) { h.plug("master switch") })
					each(lost, func(h *host) { h.awaitLogOf("ash", "move_aside") })
				})
				require.Equal(t, coordinator, survivor.coordinatorID())
				require.Equal(t, members, identities(survivor))
				l.survive("one restarts", lost[0].stop, func() { p.run(5) })
			})
		})
	}
}

func TestTwoHostsAreLostAndTheirDataIsBroughtBack(t *testing.T) {
	tier.Set(t, tier.NodeChanges)
	followPage(t, func(w *world) {
		l, survivor := w.running(), w.hosts[2]
		survivor.powerOff()
		l.awaitWrites()
		beforeForce := l.acknowledgedKeys()
		l.awaitWrites() // now both know that those are committed
		each(w.hosts[:2], (*host).powerOff)
		survivor.start()
		p := w.procedure("Two of three hosts are lost")
		require.NotEmpty(t, l.goOnAlone(p), "the survivor did not lag")
		l.survive("they return in turn", nothing, func() {
			p.run(5)
			p.run(5, "host-1", "host-2")
		})

		p = w.procedure("Bring back data that was moved aside")
		ports := map[string]string{"ash": ":12410", "birch": ":12420"}
		for _, name := range w.members() {
			for step := 1; step <= 5; step++ {
				p.run(step, " ash ", " "+name+" ", " ash=", " "+name+"=", ports["ash"], ports[name])
			}
			w.awaitWhole()
			l.awaitWrites()
		}
		l.end()
		l.expectOnly(beforeForce)
		l.begin()
		l.awaitWrites()
		require.Empty(t, l.lost(), "writes from before the force are not back")
	})
}
