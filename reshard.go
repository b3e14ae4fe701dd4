package metaetcd

import (
	"cmp"
	"context"
	"fmt"
	"slices"

	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/metaetcd/metaetcd/internal/admin/reshard"
	"github.com/metaetcd/metaetcd/internal/cluster/topology"
	"github.com/metaetcd/metaetcd/internal/format"
)

// Layout is a set of members and the placement of keys on them.
type Layout struct {
	// Members lists all members. Client may be nil for one that the meta cluster
	// has already. The client of a new member is used, and must stay open, until
	// the metaetcd client is closed.
	Members []Member
	// Sharding and Placement are as in [Config], but zero values do not keep the
	// current ones: they mean whole keys, and no rules. Only Sharding.Slots stays
	// if it is 0.
	Sharding  Sharding
	Placement []Rule
}

// Rebalance controls how a move is carried out.
type Rebalance struct {
	// BytesPerSecond limits how fast the move goes through the keys, in each of its
	// three passes: to copy, to verify and to purge. Keys that callers change
	// meanwhile are copied in addition. The default is no limit.
	BytesPerSecond int64
	// OnProgress is called at least once a second, and at the end. The calls do
	// not overlap. It may be nil.
	OnProgress func(Progress)
}

// Progress is how far a move has come.
type Progress struct {
	Phase Phase
	// Keys of about TotalKeys are done in this phase.
	Keys, TotalKeys int64
	// Bytes is the size of the keys and values that this call has copied.
	// TotalBytes estimates that of all keys that move.
	Bytes, TotalBytes int64
	// WaitingFor says which processes block the switch, and why.
	WaitingFor []string
}

// Phase is what a move is doing.
type Phase string

// The phases of a move, in order.
const (
	PhaseChecking  Phase = "checking"  // checking the members, and counting the keys
	PhaseCopying   Phase = "copying"   // copying keys to their new members
	PhaseVerifying Phase = "verifying" // comparing both sides, and following changes
	PhaseSwitching Phase = "switching" // waiting for the processes, and changing the layout
	PhasePurging   Phase = "purging"   // deleting keys from their old members
	PhaseDone      Phase = "done"
)

// Plan is what a move would do.
type Plan struct {
	Members []MemberPlan // of both layouts, sorted by name
}

// MemberPlan is what a move would do to one member.
type MemberPlan struct {
	Name          string
	Before, After Amount
	In, Out       Amount // what it would receive and give
}

// Amount is a number of keys, and their size together with their values.
type Amount struct{ Keys, Bytes int64 }

// These errors end a move early, or keep it from beginning.
var (
	// ErrMoveInProgress means that a move to another layout has to finish or be
	// aborted first.
	ErrMoveInProgress error = reshard.ErrInProgress
	// ErrMoveAborted means that another call has aborted the move.
	ErrMoveAborted error = reshard.ErrAborted
	// ErrMoveTakenOver means that another call is continuing the move.
	ErrMoveTakenOver error = reshard.ErrTakenOver
	// ErrNoMove means that there is no move to abort.
	ErrNoMove error = reshard.ErrNoMove
	// ErrMoveSwitched means that it is too late to abort the move. Finish it, and
	// move back.
	ErrMoveSwitched error = reshard.ErrSwitched
	// ErrMoveTooSlow means that the move would pause writes for too long, because
	// the etcds are far away or the moving keys change too fast. It stays as it is.
	ErrMoveTooSlow error = reshard.ErrTooSlow
)

// Reshard moves the meta cluster to another layout while all processes keep
// running, and returns once the move is complete. Callers notice three short
// pauses. Keys keep their revisions, versions and leases, watches continue, and
// earlier revisions stay readable. Members that leave become [MemberRetired].
//
// Reshard checks everything before it writes anything. It fails with a
// [*TopologyError] for an invalid layout, or a new member that is not empty, is
// too old or is already in use. It fails with rpctypes.ErrNoSpace if a member has
// that alarm or too little space, with [ErrMoveTooSlow], and with
// [ErrMoveInProgress].
//
// Afterwards it waits for unavailable clusters, and for processes that cannot
// reach a new member; see Config.Dial. If ctx ends or the process dies, the move
// stays as it is: any process continues it by calling Reshard with the same layout,
// or aborts it with [Client.AbortReshard].
//
// Releases that cannot follow a move stop with an error when the first one begins,
// and cannot open the meta cluster again. Upgrade all processes first.
func (c *Client) Reshard(ctx context.Context, to Layout, r Rebalance) error {
	return c.reshard(ctx, r, func(format.TopologyRecord) (Layout, error) { return to, nil })
}

// AddMember is [Client.Reshard] with one more member. It takes its share of the
// keys that no rule covers, and of those under rules that name no members.
func (c *Client) AddMember(ctx context.Context, m Member, r Rebalance) error {
	return c.reshard(ctx, r, func(t format.TopologyRecord) (Layout, error) {
		to := layoutOf(t.Layout())
		to.Members = append(slices.DeleteFunc(to.Members, func(o Member) bool { return o.Name == m.Name }), m)
		return to, nil
	})
}

// RemoveMember is [Client.Reshard] with one member less. It fails with a
// [*TopologyError] for the last member, and for one that a rule names.
func (c *Client) RemoveMember(ctx context.Context, name string, r Rebalance) error {
	return c.reshard(ctx, r, func(t format.TopologyRecord) (Layout, error) {
		to := layoutOf(t.Layout())
		named := slices.IndexFunc(to.Placement, func(r Rule) bool { return slices.Contains(r.Members, name) })
		var problem string
		switch {
		case slices.Contains(t.State().Removed, name): // Its move may have to be finished.
		case slices.Contains(t.Joining(), name):
			return to, fmt.Errorf("%w, in which member %s is joining: abort it instead", ErrMoveInProgress, name)
		case t.Layout().Number(name) == 0:
			return to, &topology.Error{
				Kind:   topology.ErrUnknownMember,
				Member: name,
				Want:   fmt.Sprintf("one of %q", t.Layout().Names()),
			}
		case len(to.Members) == 1:
			problem = "it is the last member: add another first"
		case named >= 0:
			problem = fmt.Sprintf("the placement rule for %s names it: reshard to a layout whose rules do not",
				to.Placement[named])
		}
		if problem != "" {
			return to, &topology.Error{Kind: topology.ErrConfig, Member: name, Got: problem}
		}
		to.Members = slices.DeleteFunc(to.Members, func(m Member) bool { return m.Name == name })
		return to, nil
	})
}

// PlanReshard runs the checks of [Client.Reshard], and returns each member's keys
// before and after the move. It writes nothing, but reads every key and value. If
// a member lacks space, it returns the plan as well as the error.
func (c *Client) PlanReshard(ctx context.Context, to Layout) (Plan, error) {
	members, err := c.process.NewMover().Plan(ctx, goalOf(func(format.TopologyRecord) (Layout, error) {
		return to, nil
	}))
	var plan Plan
	for _, m := range members {
		plan.Members = append(plan.Members, MemberPlan{
			Name:   m.Name,
			Before: Amount(m.Before),
			After:  Amount(m.After),
			In:     Amount(m.In),
			Out:    Amount(m.Out),
		})
	}
	return plan, publicError(err)
}

// AbortReshard aborts the move in progress and removes its copies. It empties the
// members that were joining, but does not need them. It fails with [ErrNoMove] or
// [ErrMoveSwitched]. If ctx ends first, call it again.
func (c *Client) AbortReshard(ctx context.Context) error {
	return publicError(c.process.NewMover().Abort(ctx))
}

func (c *Client) reshard(ctx context.Context, r Rebalance, to func(format.TopologyRecord) (Layout, error)) error {
	if r.BytesPerSecond < 0 {
		return invalid("Rebalance.BytesPerSecond is negative: %d", r.BytesPerSecond)
	}
	m := c.process.NewMover()
	m.BytesPerSecond = r.BytesPerSecond
	if r.OnProgress != nil {
		m.OnProgress = func(p reshard.Progress) {
			r.OnProgress(Progress{
				Phase:      Phase(p.Phase),
				Keys:       p.Keys,
				TotalKeys:  p.TotalKeys,
				Bytes:      p.Bytes,
				TotalBytes: p.TotalBytes,
				WaitingFor: slices.Clone(p.WaitingFor),
			})
		}
	}
	return publicError(m.Reshard(ctx, goalOf(to)))
}

// goalOf converts a function that returns a Layout to the mover's form.
func goalOf(layout func(format.TopologyRecord) (Layout, error)) reshard.Change {
	return func(t format.TopologyRecord) (reshard.Goal, error) {
		to, err := layout(t)
		if err != nil {
			return reshard.Goal{}, err
		}
		to.Sharding.Slots = cmp.Or(to.Sharding.Slots, t.Slots)
		goal := reshard.Goal{Members: map[string]*clientv3.Client{}, Spec: specOf(to.Sharding, to.Placement)}
		for _, m := range to.Members {
			if _, twice := goal.Members[m.Name]; twice {
				return goal, &topology.Error{
					Kind: topology.ErrConfig,
					Got:  fmt.Sprintf("two members with the name %q", m.Name),
				}
			}
			if m.Client != nil { // Only a new member needs one.
				if err := checkClient(m.Name, m.Client); err != nil {
					return goal, err
				}
			}
			goal.Members[m.Name] = m.Client
		}
		return goal, nil
	}
}
