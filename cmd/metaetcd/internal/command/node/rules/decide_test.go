package rules_test

import (
	"slices"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"pgregory.net/rapid"

	"github.com/metaetcd/metaetcd/cmd/metaetcd/internal/command/node"
	"github.com/metaetcd/metaetcd/cmd/metaetcd/internal/command/node/nodetest"
	. "github.com/metaetcd/metaetcd/cmd/metaetcd/internal/command/node/rules"
	"github.com/metaetcd/metaetcd/cmd/metaetcd/internal/space"
)

// The tests write the servers' answers in the notation of package nodetest.

// An adjustment changes a situation from that of a member whose node has waited long.
type adjustment = func(*Situation)

func member(*Situation)        {}
func ordered(s *Situation)     { s.Ordered = true }
func justStarted(s *Situation) { s.Listened, s.Leaderless = false, 0 }
func taken(s *Situation)       { s.Taken = true }
func ranAlone(s *Situation)    { s.Data.RanAlone = true }
func allowed(s *Situation)     { s.Data.RanAlone, s.Data.Allowed = true, true }
func wasForced(s *Situation)   { s.Stored.Removed = []uint64{2, 3} }
func cluttered(s *Situation)   { s.Aside = MaxAside }
func started(s *Situation)     { s.Etcd.Started = true }
func corrupt(s *Situation)     { s.Etcd = Condition{Exits: MaxExits, Damage: "invalid database"} }
func exiting(s *Situation)     { s.Etcd = Condition{Exits: MaxExits} }
func hung(s *Situation)        { s.Etcd = Condition{Started: true, UnresponsiveFor: HangTime} }
func notAsked(s *Situation)    { s.Verdict = Verdict{} }
func aWasEmpty(s *Situation)   { s.Servers[0].WasEmpty = true }
func bIsUnknown(s *Situation)  { s.Servers[1].ClusterID = 0 }
func stalls(s *Situation)      { s.Etcd.Started, s.Stored.Members = true, s.Servers[1].Members }
func slow(s *Situation)        { s.Unready = HangTime }
func late(s *Situation)        { s.Unready = LagTime }

func calledBy(host string, clusterID uint64) adjustment {
	return func(s *Situation) {
		s.Callers = append(s.Callers, Caller{Peer: nodetest.AddressOf(host).Peer, ClusterID: clusterID, MemberID: 9})
	}
}

func removedCaller(s *Situation) { s.Stored.Removed = []uint64{s.Callers[0].MemberID} }

func recording(clusterID uint64) adjustment {
	return func(s *Situation) { s.Coordinator, s.Verdict = true, Verdict{Known: true, Recorded: clusterID} }
}

func memberIsLost(s *Situation) { s.Coordinator, s.Verdict = true, Verdict{Lost: []string{"birch"}} }

func memberIsFull(s *Situation) {
	s.Verdict.Obstacle = "member birch is full"
	s.Verdict.Remedy = space.Remedy
}

func diskIsFull(s *Situation)  { s.Room = RoomToJoin(37_000_000, 25_000_000) }
func sizeUnknown(s *Situation) { s.Room = Room{} }

func doomedFor(d time.Duration) adjustment {
	return both(recording('x'), func(s *Situation) { s.ResetPending = d })
}

func both(first, second adjustment) adjustment {
	return func(s *Situation) {
		first(s)
		second(s)
	}
}

// A row of TestDecide. want is the action, then "!" if the node is stuck, and the ID of
// the raft member to change, if any.
type decideRow struct {
	name    string
	has     Data
	servers string
	adjust  adjustment
	want    string
	says    string
}

var (
	none, x1    = Data{}, Data{Kind: HasLog, ClusterID: 'x', MemberID: 1}
	x2          = Data{Kind: HasLog, ClusterID: 'x', MemberID: 2}
	coordinator = recording('x')
	justLost    = doomedFor(ShortResetDelay)
	besideFull  = both(coordinator, memberIsFull)
	sought      = calledBy("b", 'x')
)

// learning is a learner, and growing are two of its cluster's three voters.
const learning, growing = "x 1a? 2b 3c 4d, ", "x! 1a? 2b 3c 4d, x! 1a? 2b 3c 4d, silent, empty"

// others are two servers with a quorum, and whole adds the first.
const others, whole = "x! 1a 2b 3c, x! 1a 2b 3c", "*x! 1a 2b 3c, " + others

var decideRows = []decideRow{
	// The disk and etcd.
	{"a second machine", none, "*empty, " + others, both(taken, sought), "wait!", "another machine answers as a"},
	{"a disk is not mounted", Data{Kind: Unmounted}, "*silent, empty, empty", member, "wait!", "not mounted"},
	{"a disk is unreadable", Data{Kind: Unreadable}, "*silent, " + others, member, "wait!", "cannot read"},
	{"even the coordinator's stays", Data{Kind: Unreadable}, "*silent, " + others, coordinator, "wait!", "cannot read"},
	{"no log, and no quorum", Data{Kind: NoLog}, "*silent, empty, empty", member, "wait!", "last copy"},
	{"no log, but a majority", Data{Kind: NoLog}, "*silent, " + others, member, "move_aside", ""},
	{"the coordinator has no log", Data{Kind: NoLog}, "*silent, empty, empty", coordinator, "discard", ""},
	{"etcd has no log yet", Data{Starting: true}, "*silent, x! 1a? 2b", started, "wait", "starting"},
	{"and never gets one", Data{Starting: true}, "*silent, x! 1a? 2b", both(started, late), "wait!", "check the disk"},
	{"etcd has never answered", x1, "*silent, " + others, both(started, slow), "run", "etcd is starting"},
	{"and that lasts", x1, "*silent, " + others, both(started, late), "run!", "etcd is starting; check the disk"},
	{"etcd hangs", x1, "*silent, " + others, hung, "restart", ""},
	{"exits cost no data", x1, "*x- 1a 2b 3c, " + others, exiting, "run!", "keeps exiting"},
	{"exits before there is a log", none, "*empty", exiting, "bootstrap!", "keeps exiting"},
	{"nothing lasts in silence", x1, "*x 1a 2b 3c, " + others, late, "run!", "does not follow"},
	{"the coordinator can be forced instead", none, "*empty, silent, silent", coordinator, "wait", "are lost, run `metaetcd node force"},
	{"and a wait keeps its remedy", none, "*empty, silent", late, "wait!", "hear from b; start the nodes"},

	// Founding.
	{"all are empty", none, "*empty, empty, empty", member, "bootstrap", ""},
	{"a sole server", none, "*empty", member, "bootstrap", ""},
	{"only the lowest founds", none, "empty, *empty, empty", member, "wait", "for a to bootstrap"},
	{"silence is not emptiness", none, "*empty, empty, silent", member, "wait", "hear from c"},
	{"the files differ", none, "*empty, other, empty", member, "wait!", "file on b"},
	{"a survivor has no quorum", none, "*empty, empty, x 1a 2b 3c", member, "wait", "data is on c"},
	{"or is held", none, "*empty, empty, x- 1a 2b 3c", member, "wait", "data is on c"},
	{"it listens before it founds", none, "*empty", justStarted, "wait", "about to"},
	{"an unlisted etcd calls", none, "*empty", calledBy("z", 'x'), "wait!", "https://z:2 takes this server"},
	{"and a listed one does not hide it", none, "*empty, empty", both(calledBy("z", 'x'), sought), "wait!", "https://z:2"},
	{"a silent server calls", none, "*empty, silent, empty", both(coordinator, sought), "wait", "about to"},
	{"the caller has become empty", none, "*empty, empty, silent", both(coordinator, sought), "bootstrap", ""},
	{"init needs nobody", none, "silent, *founding, silent", ordered, "bootstrap", ""},
	{"init yields to data", none, "*founding, x 2b 3c, silent", ordered, "wait", "data is on b"},
	{"init yields to a lower init", none, "founding, *founding, empty", ordered, "wait", "for a to bootstrap"},
	{"the lower init wins", none, "*founding, founding, empty", ordered, "bootstrap", ""},
	{"the lowest yields to init", none, "*empty, founding, empty", member, "wait", "for b to bootstrap"},

	// Joining.
	{"joining the founder", none, "x! 1a, *empty, empty", member, "join", ""},
	{"it needs room", none, "x! 1a, *empty, empty", diskIsFull, "wait!", "has 25 MB free, and needs 165 MB"},
	{"before it removes anything", none, "*empty, " + others, both(sought, diskIsFull), "wait!", "no room to join"},
	{"except a learner", none, "*empty, x! 2b 3c 4a?, silent", both(sought, diskIsFull), "remove 4", ""},
	{"and must know how much", none, "x! 1a, *empty, empty", sizeUnknown, "wait", "size of its database"},
	{"its former identity goes first", none, "*empty, " + others, sought, "remove 1", ""},
	{"so does an interrupted join", none, "*empty, x! 2b 3c 4a?, silent", sought, "remove 4", ""},
	{"but not at the cost of the quorum", none, "*empty, x! 1a 2b 3c, silent", sought, "wait", "cost the quorum"},
	{"nor if nobody calls", none, "*empty, " + others, member, "wait", "another machine"},
	{"or only another cluster", none, "*empty, " + others, calledBy("b", 'y'), "wait", "another machine"},
	{"one learner at a time", none, "x! 1a 2b?, silent, *empty", member, "wait", "https://b:2 to finish"},
	{"the cluster has an unlisted server", none, "*empty, x! 1z 2b 3c, x! 1z 2b 3c", member, "wait!", "[https://z:2]; fix"},
	{"two quorums", none, "*empty, x! 2b, y! 3c", member, "wait!", "not one cluster"},
	{"two quorums with one cluster ID", none, "*empty, x! 2b, x! 3c", member, "wait!", "not one cluster"},

	// Data with a quorum.
	{"all is well", x1, whole, member, "run", ""},
	{"a silent server is not evicted", x1, "*x! 1a 2b 3c, x! 1a 2b 3c, silent", member, "run", ""},
	{"a learner", x1, "*x 1a? 2b, x! 1a? 2b, empty", member, "promote 1", ""},
	{"a learner that is down", x1, "*x- 1a? 2b, x! 1a? 2b, empty", member, "run", "starting"},
	{"the file has shrunk", x1, "*x! 1a 2b 3z, x! 1a 2b 3z", member, "run!", "node forget"},
	{"a sole server has moved", x1, "*x! 1z, empty, empty", member, "readdress 1", ""},
	{"a running server is misplaced", x1, "*x 1z 2b 3c, x! 1z 2b 3c, x! 1z 2b 3c", member, "run!", "data of https://z:2"},
	{"its own quorum has just lost it", x1, "*x! 2b 3c, " + others, member, "run", "just changed"},

	// Whose word counts.
	{"it was removed", x1, "*silent, x! 2b 3c -1, x! 2b 3c -1", member, "move_aside", "removed"},
	{"the coordinator's was removed", x1, "*silent, x! 2b 3c -1, silent", coordinator, "discard", "removed"},
	{"old servers yield to a forced one", x1, "*x! 1a 2b 3c, x! 1a 2b 3c, x! 3c -1 -2", member, "move_aside", "removed"},
	{"unless they have a member that it never had", x1, "*x! 1a 4b, x! 1a 4b, x! 3c -1 -2", member, "run!", "runs on c"},
	{"an outdated list proves nothing", x1, "*silent, x 2b 3c, silent", member, "run", "no quorum"},
	{"a list without us is no removal", x1, "*x! 1a 2b 3c, x! 1a 2b 3c, x! 3c", member, "run!", "runs on c"},
	{"both sides were forced", x1, "*x! 1a, x! 2b -1 -3, silent", wasForced, "run!", "runs on b"},
	{"it was removed, but has run alone", x1, "*x! 1a, x! 2b 3c -1, x! 2b 3c -1", ranAlone, "run!", "runs on b, c"},
	{"a member outlasts another cluster", x1, "*x 1a 2b 3c, y! 5b 6c, y! 5b 6c", member, "run!", "another etcd cluster runs on b, c"},
	{"both sides report it", x1, "*x! 1a 2b, x! 1a 2b, y 5c 6a", member, "run!", "another etcd cluster runs on c"},

	// Data that must not start.
	{"corrupt data", x1, "*x- 1a 2b 3c, " + others, corrupt, "move_aside", "invalid database"},
	{"stays without a majority", x1, "*x- 1a 2b, x! 1a 2b, silent", corrupt, "wait!", "invalid database"},
	{"or beside another cluster's", x1, "*x- 1a 2b 3c, y! 1a 2b 3c, y! 1a 2b 3c", corrupt, "wait!", "invalid database"},
	{"or beside one that it has removed", x1, "*x- 1a, " + others, both(corrupt, wasForced), "wait!", "invalid database"},
	{"or if that keeps happening", x1, "*x- 1a 2b 3c, " + others, both(corrupt, cluttered), "wait!", "repeatedly"},
	{"a swapped disk", x1, "x! 1c 2a 3b, *silent, silent", member, "wait!", "data of https://c:2"},
	{"even without a quorum", x1, "*x- 1b 2a 3c, x- 1b 2a 3c, x 1b 2a 3c", member, "wait!", "data of https://b:2; put the disk back"},
	{"a clone", x1, "x! 1a, *x- 1a, x- 1a", member, "wait!", "clone"},
	{"a clone yields to a majority", x1, "x! 1a 2b 3c, *x- 1a 2b 3c, x! 1a 2b 3c", member, "move_aside", "data of https://a:2"},
	{"all hosts have new addresses", x1, "*x- 1p 2q 3r, x- 1p 2q 3r, x- 1p 2q 3r", member, "wait!", "node force ash"},
	{"a sole voter may take a new one", x1, "*x- 1z, empty, empty", justStarted, "wait", "about to start"},
	{"unless it has a clone", x1, "*x- 1z, empty, x- 1z", func(s *Situation) { s.Servers[2].MemberID = 1 }, "wait!", "clone"},
	{"a forced one may take any", x1, "*x- 1b, silent, silent", allowed, "run", ""},
	{"a sole voter needs consent", x1, "*x- 1a, silent, silent", member, "wait", "start the nodes on b, c"},
	{"of a majority", x1, "*x- 1a, empty, silent", member, "run", ""},
	{"or of the operator", x1, "*x- 1a, silent, silent", allowed, "run", ""},
	{"and it listens first", x1, "*x- 1a", justStarted, "wait", "about to start"},
	{"a listed peer calls it, but does not answer", x1, "*x- 1a, silent, silent", both(allowed, sought), "wait", "since b calls it"},
	{"which outweighs an empty one", x1, "*x- 1a, silent, empty", sought, "wait", "since b calls it"},
	{"unless it has removed that peer", x1, "*x- 1a, silent, silent", both(allowed, both(sought, removedCaller)), "run", ""},
	{"an unknown peer calls it", x1, "*x- 1a", calledBy("z", 'x'), "wait!", "takes this server for its peer"},
	{"an etcd of another cluster does", x1, "*x- 1a", calledBy("z", 'y'), "run", ""},
	{"a learner that has become a voter does not consent", x1, "*x- 1a 2b?, x 1a 2b, silent", member, "wait", "may be an old copy"},
	{"one that has not does", x1, "*x- 1a 2b?, x 1a 2b?, silent", member, "run", ""},
	{"an old copy waits", x1, "*x- 1a, x 1a 2b 3c, empty", member, "wait!", "is an old copy"},
	{"and yields to a majority", x1, "*x- 1a, " + others, member, "move_aside", "is an old copy"},
	{"unless it has run alone", x1, "*x- 1a, " + others, allowed, "wait!", "is an old copy"},
	{"those that it has removed are not later", x1, "*x- 1a, x 1a 2b 4c, silent", both(allowed, wasForced), "run", ""},

	// A member without a quorum.
	{"after a power failure", x1, "*silent, silent, silent", justStarted, "run", ""},
	{"two are away", x1, "*x 1a 2b 3c, silent, silent", member, "run", "waiting for b, c; if they are gone"},
	{"two are held", x1, "*x 1a 2b 3c, x- 1a 2b 3c, x- 1a 2b 3c", member, "run", "waiting for b, c to start etcd"},
	{"two are empty", x1, "*x 1a 2b 3c, empty, empty", member, "run!", "node force ash"},
	{"two have left the file", x1, "*x 1a 2y 3z", member, "run", "counts on [https://y:2 https://z:2]"},
	{"all are there", x1, "*x 1a 2b 3c, x 1a 2b 3c, x 1a 2b 3c", member, "run", "election"},
	{"it is forced", x1, "*x 1a 2b 3c, silent, silent", ordered, "force", ""},
	{"which damage may prevent", x1, "*x- 1a 2b 3c, silent, silent", both(ordered, corrupt), "force!", "another survivor"},
	{"even at a new address", x1, "*x- 1p 2q 3r, silent, silent", ordered, "force", ""},
	{"a quorum is never forced", x1, "*x 1a 2b 3c, x! 1a 2b 3c, silent", ordered, "run", ""},
	{"but a force is finished", x1, "*x- 1a 2b 3c, " + others, both(ordered, allowed), "force", ""},
	{"unless the data cannot run", x1, "*x- 1a 2b 3c, " + others, both(both(ordered, allowed), corrupt), "wait!", "set-aside"},

	// The coordinator.
	{"it yields to the recorded one", x1, "*x! 1a 2b, x! 1a 2b, y! 6c", recording('y'), "discard", "cluster on c"},
	{"or else to a larger one", x1, "*x! 1a, y! 5b 6c, y! 5b 6c", recording('z'), "discard", "cluster on b, c"},
	{"the recorded one stays", x1, "*x! 1a, y! 5b 6c, y! 5b 6c", coordinator, "run", ""},
	{"all stay if the members cannot tell", x1, "*x! 1a, y! 5b 6c, y! 5b 6c", memberIsLost, "run", ""},
	{"they cannot choose between copies", x1, "*x! 1a 2b, x! 1a 2b, x! 3c", coordinator, "run!", "runs on c"},
	{"an empty server joins the recorded one", none, "*empty, x! 2b, y! 3c", recording('y'), "join", ""},
	{"it has lost two", x1, "*x 1a 2b 3c, empty, empty", justLost, "discard", ""},
	{"or one beside a dead host", x1, "*x 1a 2b 3c, empty, silent", justLost, "discard", ""},
	{"which gets a moment to return", x1, "*x 1a 2b 3c, empty, silent", doomedFor(0), "run", "soon"},
	{"not during an election", x1, "*x 1a 2b 3c, empty, empty", both(coordinator, justStarted), "run", ""},
	{"a slow founder stays", x1, "*x 1a, empty, empty", justLost, "run", "soon"},
	{"a server that is about to start counts", x1, "*x 1a 2b 3c, x- 1a 2b 3c, empty", justLost, "run", "soon"},
	{"so does our own that stalls", x1, "*silent, x 1a 2b 3c, silent", both(justLost, stalls), "run", "soon"},
	{"two survivors get time", x1, "*x 1a 2b 3c, x 1a 2b 3c, empty", justLost, "run", "soon"},
	{"but not forever", x1, "*x 1a 2b 3c, x 1a 2b 3c, empty", coordinator, "discard", ""},
	{"it stays beside a full member", x1, "*x 1a 2b 3c, empty, silent", besideFull, "run!", "birch is full; start the other hosts"},
	{"so do two survivors", x1, "*x 1a 2b 3c, x- 1a 2b 3c, empty", besideFull, "run!", "metaetcd member reclaim"},
	{"unless it is beyond recovery", x1, "*x 1a 2b 3c, empty, empty", besideFull, "discard", ""},
	{"or was never adopted", x1, "*x 1a 2b 3c, empty, silent", both(recording('y'), memberIsFull), "discard", ""},
	{"three different clusters", x1, "*x 1a 2b 3c, y 4a 5b 6c, z 7a 8b 9c", coordinator, "discard", ""},
	{"two interrupted founders start", x1, "*x- 1a, y- 5b, silent", justLost, "run", ""},
	{"but not those of a member", x1, "*x- 1a, y- 5b, silent", member, "wait", "may be an old copy"},
	{"nor beside data of an unknown cluster", x1, "*x- 1a, y- 5b, silent", both(coordinator, bIsUnknown), "wait", "may be an old copy"},
	{"a majority founds anew", none, "silent, *empty, empty", coordinator, "bootstrap", ""},
	{"unless one has just begun to", none, "silent, *empty, empty", both(coordinator, aWasEmpty), "wait", "for a to bootstrap"},
	{"not before the meta cluster exists", none, "silent, *empty, empty", recording(0), "wait", "hear from a"},
	{"but only with the members", none, "silent, *empty, empty", memberIsLost, "wait", "hear from a"},
	{"a minority does not", none, "*empty, silent, silent", coordinator, "wait", "hear from b, c"},
	{"and keeps its data", x1, "*x 1a 2b 3c, silent, silent", coordinator, "run", "node force"},
	{"a new one has lost its learner", x1, "*x! 1a 2b?, silent, empty", recording('y'), "discard", ""},
	{"the recorded one has", x1, "*x! 1a 2b?, silent, empty", coordinator, "run", ""},
	{"a new one grows beside a silent voter", x1, "*" + learning + growing, recording('y'), "promote 1", ""},
	{"and its voters wait", x2, learning + "*" + growing, recording('y'), "run", ""},
	{"but not for a learner that is down", x2, "x- 1a?, *" + growing, recording('y'), "discard", ""},
	{"nothing is lost", x1, "*x 1a 2b 3c, x 1a 2b 3c, x 1a 2b 3c", coordinator, "run", "election"},
	{"it keeps the witnesses of a lost member", x1, "*x 1a 2b 3c, empty, empty", memberIsLost, "run", "birch"},
	{"it has not asked them yet", x1, "*x 1a 2b 3c, empty, empty", both(coordinator, notAsked), "run", "about to ask"},
	{"a second survivor must be forced too", none, "*founding, x 1a 2b", both(coordinator, ordered), "wait", "there too"},
	{"forcing it starts it empty", x1, "*x 1a 2b 3c, silent, silent", both(memberIsLost, ordered), "discard", ""},
}

func outcome(d Decision) string {
	text := string(d.Action)
	if d.Stuck {
		text += "!"
	}
	if d.Target != 0 {
		text += " " + strconv.FormatUint(d.Target, 10)
	}
	return text
}

func TestDecide(t *testing.T) {
	for _, row := range decideRows {
		t.Run(row.name, func(t *testing.T) {
			s := nodetest.Seen(row.has, row.servers)
			row.adjust(&s)
			d := Decide(s)
			require.Equal(t, row.want, outcome(d), d.Message())
			require.Contains(t, d.Message(), row.says)
			require.True(t, !d.Stuck || d.Remedy != "", "a stuck node names a remedy")
			if !s.AsksMembers() {
				s.Verdict = Verdict{}
				require.Equal(t, d.Action, Decide(s).Action, "the node would not have asked the members")
			}
		})
	}
}

// anySituation draws answers that need not fit together.
func anySituation(t *rapid.T) Situation {
	answers := rapid.SampledFrom([]string{
		"silent", "empty", "empty", "empty", "other", "founding",
		"x 1a 2b 3c", "x- 1a 2b 3c", "x! 1a 2b 3c", "x! 1a 2b 3c", "x! 2b 3c", "x! 2b 3c -1", "x- 1a", "x! 2b 4a?", "x! 1c",
		"y 5a 6b", "y! 5b 6c", "y! 5b 6c -1",
	})
	disks := rapid.SampledFrom([]Data{none, none, {Kind: Unmounted}, {Kind: Unreadable}, {Kind: NoLog}, x1, x1, x1})
	s := nodetest.Seen(disks.Draw(t, "data"), strings.Join(rapid.SliceOfN(answers, 1, 3).Draw(t, "servers"), ", "))
	adjustments := []adjustment{
		ordered, justStarted, taken, ranAlone, allowed, wasForced, corrupt, exiting, hung, late, sought, calledBy("z", 'x'),
		coordinator, recording('y'), memberIsLost, memberIsFull, diskIsFull,
	}
	for _, i := range rapid.SliceOfN(rapid.IntRange(0, len(adjustments)-1), 0, 3).Draw(t, "adjustments") {
		adjustments[i](&s)
	}
	return s
}

// The invariants hold whatever the servers answer.
func TestDecideKeepsTheInvariants(t *testing.T) {
	rapid.Check(t, func(t *rapid.T) {
		for range 20 {
			s := anySituation(t)
			for s.Self = range s.Servers {
				checkInvariants(t, s, Decide(s))
			}
		}
	})
}

func checkInvariants(t *rapid.T, s Situation, d Decision) {
	require.True(t, d.Stuck || s.Unready < LagTime, "nothing waits in silence")
	require.True(t, !d.Stuck || d.Why != "" && d.Remedy != "", "a stuck node names a cause and a remedy")
	switch d.Action {
	case Bootstrap:
		require.Equal(t, NoData, s.Data.Kind)
		require.Empty(t, s.Others().In(Held, Running))
		allEmpty := s.Self == 0 && len(s.Others().In(Empty)) == len(s.Others())
		require.True(t, s.Ordered || allEmpty || s.Coordinator && s.Verdict.Known && s.MostAnswer())
	case Join:
		require.True(t, s.Data.Kind == NoData && d.Via.Quorum && s.Room.Suffices())
		for _, m := range d.Via.Members {
			require.False(t, m.IsLearner || m.IsAt(s.Me()))
		}
	case Remove:
		require.True(t, s.Data.Kind == NoData && d.Via.Quorum && len(s.Callers) > 0)
		former, _ := d.Via.Members.ByID(d.Target)
		require.True(t, former.IsAt(s.Me()))
	case Discard:
		require.True(t, s.Coordinator, "a member's data is never deleted")
	case MoveAside:
		removed := slices.ContainsFunc(s.Quorums(), func(q Answer) bool { return slices.Contains(q.Removed, s.Data.MemberID) })
		require.True(t, removed || s.Servers.Most(s.Quorums()))
		require.False(t, s.Data.RanAlone)
	case Force:
		require.True(t, s.Ordered && !s.Coordinator && (len(s.Quorums()) == 0 || s.Data.Allowed))
	case Run, Promote, Readdress:
		require.Equal(t, HasLog, s.Data.Kind)
		for _, a := range s.Others().In(Silent) {
			calls := slices.ContainsFunc(s.Callers, func(c Caller) bool { return c.Peer == a.Peer && c.ClusterID == s.Data.ClusterID })
			require.False(t, calls && s.IsSole() && !s.Etcd.Started, "a sole voter starts although %s may have later data", a.Host)
		}
	}
}

func TestEachCommandThatARemedyNamesExists(t *testing.T) {
	for _, row := range decideRows {
		s := nodetest.Seen(row.has, row.servers)
		row.adjust(&s)
		for _, rest := range strings.Split(Decide(s).Message(), "`metaetcd node ")[1:] {
			text, _, _ := strings.Cut(rest, "`")
			cmd, args, err := node.Command().Find(strings.Fields(text))
			require.NoError(t, err, text)
			require.True(t, cmd.HasParent(), text)
			require.NoError(t, cmd.ValidateArgs(args), text)
		}
	}
}
