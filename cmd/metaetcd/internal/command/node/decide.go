package node

import (
	"cmp"
	"fmt"
	"slices"
	"time"
)

// This file and the other decide_*.go say what a node does about one server. They
// have no I/O and no memory, so a node that crashes needs no recovery: it looks again.
// In each switch the order of the cases matters, and TestDecide has a row for each.

const (
	// quietTime is how long a server listens before it becomes a cluster by itself. The
	// servers of a running cluster call their peers several times a second.
	quietTime = 2 * time.Second
	// electionTime is how long a cluster may lack a quorum before that means anything.
	electionTime = 3 * time.Second
	// resetDelay is how long all other conditions must hold before the coordinator is
	// reset. shortResetDelay applies if too few voters are there to elect a leader.
	resetDelay      = 15 * time.Second
	shortResetDelay = time.Second
	// hangTime is how long an etcd that has answered may be silent.
	hangTime = 30 * time.Second
	// lagTime is how long a server may be out of service without asking for the operator.
	lagTime = 5 * time.Minute
	// maxExits is how often in a row etcd may exit before that counts as lasting.
	maxExits = 3
	// maxAside is how many directories may lie aside before unfit data stops adding to them.
	maxAside = 3
)

// decide returns the next step for one server.
func decide(s situation) decision {
	d := s.next()
	if s.isSlowToStart() {
		d.why = cmp.Or(d.why, "etcd is starting")
	}
	switch {
	case s.faults.order != nil:
		d.why = fmt.Sprintf("cannot read the order of `node force` or `node init` (%v)", s.faults.order)
		return d.stuckUntil("delete that file, and repeat the command if it is still needed")
	case d.stuck:
	case s.faults.keyPair != nil:
		d.why = fmt.Sprintf("new TLS connections fail (%v)", s.faults.keyPair)
		return d.stuckUntil("check the certificate's files, and that the node's user can read them")
	case s.faults.certificate != nil:
		d.why = fmt.Sprintf("the node could not restart with its TLS files (%v)", s.faults.certificate)
		return d.stuckUntil("check the certificate's files, and that the node's user can read them")
	case d.action == force && s.etcd.damage != "":
		d.why = fmt.Sprintf("etcd cannot be forced on this data (%s)", s.etcd.damage)
		return d.stuckUntil("start the other hosts, force another survivor with --anyway, or restore the member from a backup")
	case s.etcd.exits >= maxExits && !slices.Contains([]action{wait, moveAside, discard}, d.action):
		d.why = "etcd keeps exiting"
		return d.stuckUntil("remove the cause that its lines in the log name; if that is the data, run %s", s.command("set-aside"))
	case s.unready >= lagTime: // whatever the rules have missed does not last in silence
		d.why = cmp.Or(d.why, "etcd does not follow its cluster")
		return d.stuckUntil("%s", cmp.Or(d.remedy, "check the disk and the network, and see `metaetcd node status` for the other servers"))
	}
	return d
}

// isSlowToStart reports whether etcd has not answered since it started. It may hang, or
// load a large database. A restart would keep the latter from ever finishing.
func (s situation) isSlowToStart() bool {
	return s.etcd.started && s.own().state == silent && s.etcd.unresponsiveFor == 0 && s.unready >= hangTime
}

func (s situation) next() decision {
	switch {
	case s.taken:
		return because(wait, "another machine answers as %s", s.me().host).stuckUntil("stop one of the two, or correct --host")
	case s.data.kind == unmounted:
		return because(wait, "%s is an empty directory, so its disk is probably not mounted", s.data.dir).
			stuckUntil("mount it, or remove the directory")
	case s.data.kind == unreadable:
		return because(wait, "cannot read the data (%s)", s.data.flaw).
			stuckUntil("check the disk and the permissions; if the data is lost, run %s", s.command("set-aside"))
	case s.faults.unwritable != "":
		return because(wait, "the node's user may not write to %s", s.faults.unwritable).
			stuckUntil("give the directory to that user with `chown --recursive`")
	case s.data.kind == noLog:
		return s.giveWay(because(wait, "the data has no usable write-ahead log (%s), and may be the last copy", s.data.flaw).
			stuckUntil("restore the log, or run %s", s.command("set-aside")))
	case s.data.kind == hasLog:
		return s.withData()
	case s.etcd.started:
		return because(wait, "etcd is starting")
	}
	return s.withoutData()
}

// command names a subcommand for this server's cluster.
func (s situation) command(verb string) string {
	return fmt.Sprintf("`metaetcd node %s %s`", verb, s.name)
}

// forceAdvice is the remedy for a cluster that has lost its quorum for good.
func (s situation) forceAdvice() string {
	if s.coordinator {
		return "run " + s.command("force")
	}
	return "run " + s.command("force") + " on the best survivor, which `metaetcd node status` names"
}

// reportCaller keeps a server from becoming a cluster by itself while an etcd that the
// file lacks takes it for its peer. The file is probably outdated.
func reportCaller(c caller) decision {
	return because(wait, "the etcd at %s takes this server for its peer", c.peer).
		stuckUntil("list it in the configuration file and restart the node, or stop it")
}
