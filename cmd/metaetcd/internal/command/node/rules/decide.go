package rules

import (
	"cmp"
	"fmt"
	"slices"
	"time"
)

// This file and the other decide_*.go say what a node does about one server.
// In each switch the order of the cases matters, and TestDecide has a row for each.

const (
	// QuietTime is how long a server listens before it becomes a cluster by itself. The
	// servers of a running cluster call their peers several times a second.
	QuietTime = 2 * time.Second
	// ElectionTime is how long a cluster may lack a quorum before that means anything.
	ElectionTime = 3 * time.Second
	// ResetDelay is how long all other conditions must hold before the coordinator is reset.
	ResetDelay = 15 * time.Second
	// ShortResetDelay applies instead if too few voters are there to elect a leader.
	ShortResetDelay = time.Second
	// HangTime is how long an etcd that has answered may be silent.
	HangTime = 30 * time.Second
	// LagTime is how long a server may be out of service without asking for the operator.
	LagTime = 5 * time.Minute
	// MaxExits is how often in a row etcd may exit before that counts as lasting.
	MaxExits = 3
	// MaxAside is how many directories may lie aside before unfit data stops adding to them.
	MaxAside = 3
)

// Decide returns the next step for one server.
func Decide(s Situation) Decision {
	d := s.next()
	if s.isSlowToStart() {
		d.Why = cmp.Or(d.Why, "etcd is starting")
	}
	switch {
	case s.Faults.Order != nil:
		d.Why = fmt.Sprintf("cannot read the order of `node force` or `node init` (%v)", s.Faults.Order)
		return d.StuckUntil("delete that file, and repeat the command if it is still needed")
	case d.Stuck:
	case s.Faults.KeyPair != nil:
		d.Why = fmt.Sprintf("new TLS connections fail (%v)", s.Faults.KeyPair)
		return d.StuckUntil("check the certificate's files, and that the node's user can read them")
	case s.Faults.Certificate != nil:
		d.Why = fmt.Sprintf("the node could not restart with its TLS files (%v)", s.Faults.Certificate)
		return d.StuckUntil("check the certificate's files, and that the node's user can read them")
	case d.Action == Force && s.Etcd.Damage != "":
		d.Why = fmt.Sprintf("etcd cannot be forced on this data (%s)", s.Etcd.Damage)
		return d.StuckUntil("start the other hosts, force another survivor with --anyway, or restore the member from a backup")
	case s.Etcd.Exits >= MaxExits && !slices.Contains([]Action{Wait, MoveAside, Discard}, d.Action):
		d.Why = "etcd keeps exiting"
		return d.StuckUntil("remove the cause that its lines in the log name; if that is the data, run %s", s.command("set-aside"))
	case s.Unready >= LagTime: // whatever the rules have missed does not last in silence
		d.Why = cmp.Or(d.Why, "etcd does not follow its cluster")
		return d.StuckUntil("%s", cmp.Or(d.Remedy, "check the disk and the network, and see `metaetcd node status` for the other servers"))
	}
	return d
}

// isSlowToStart reports whether etcd has not answered since it started. It may hang, or
// load a large database. A restart would keep the latter from ever finishing.
func (s Situation) isSlowToStart() bool {
	return s.Etcd.Started && s.Own().State == Silent && s.Etcd.UnresponsiveFor == 0 && s.Unready >= HangTime
}

func (s Situation) next() Decision {
	switch {
	case s.Taken:
		return Because(Wait, "another machine answers as %s", s.Me().Host).StuckUntil("stop one of the two, or correct --host")
	case s.Data.Kind == Unmounted:
		return Because(Wait, "%s is an empty directory, so its disk is probably not mounted", s.Data.Dir).
			StuckUntil("mount it, or remove the directory")
	case s.Data.Kind == Unreadable:
		return Because(Wait, "cannot read the data (%s)", s.Data.Flaw).
			StuckUntil("check the disk and the permissions; if the data is lost, run %s", s.command("set-aside"))
	case s.Faults.Unwritable != "":
		return Because(Wait, "the node's user may not write to %s", s.Faults.Unwritable).
			StuckUntil("give the directory to that user with `chown --recursive`")
	case s.Data.Kind == NoLog:
		return s.giveWay(Because(Wait, "the data has no usable write-ahead log (%s), and may be the last copy", s.Data.Flaw).
			StuckUntil("restore the log, or run %s", s.command("set-aside")))
	case s.Data.Kind == HasLog:
		return s.withData()
	case s.Etcd.Started:
		return Because(Wait, "etcd is starting")
	}
	return s.withoutData()
}

// command names a subcommand for this server's cluster.
func (s Situation) command(verb string) string {
	return fmt.Sprintf("`metaetcd node %s %s`", verb, s.Name)
}

// forceAdvice is the remedy for a cluster that has lost its quorum for good.
func (s Situation) forceAdvice() string {
	if s.Coordinator {
		return "run " + s.command("force")
	}
	return "run " + s.command("force") + " on the best survivor, which `metaetcd node status` names"
}

// reportCaller keeps a server from becoming a cluster by itself while an etcd that the
// file lacks takes it for its peer. The file is probably outdated.
func reportCaller(c Caller) Decision {
	return Because(Wait, "the etcd at %s takes this server for its peer", c.Peer).
		StuckUntil("list it in the configuration file and restart the node, or stop it")
}
