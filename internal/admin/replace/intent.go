package replace

import (
	"context"
	"encoding/json"
	"fmt"
	"maps"
	"slices"

	"github.com/metaetcd/metaetcd/internal/clock"
	"github.com/metaetcd/metaetcd/internal/format"
	"github.com/metaetcd/metaetcd/internal/syncutil"
)

// intent is all that the cut needs to know, once the targets are furnished. It is
// stored on the coordinator; see clock.Suspension.
type intent struct {
	Targets map[string]intendedEtcd `json:"targets"`
	// Endpoints are the survivors', for a topology that has recorded none.
	Endpoints map[string][]string `json:"endpoints,omitempty"`
	// Placement is the result of placementIn for which the targets hold their keys.
	Placement string `json:"placement"`
	// Floor is the highest revision that is known to have been in use. The members
	// may show lower ones.
	Floor int64 `json:"floor"`
}

type intendedEtcd struct {
	Run       string   `json:"run"` // of its claim
	Endpoints []string `json:"endpoints"`
}

func (in intent) encode() []byte {
	b, _ := json.Marshal(in) // strings and integers can always be encoded
	return b
}

func parseIntent(b []byte) (in intent, err error) {
	if err := json.Unmarshal(b, &in); err != nil {
		return intent{}, fmt.Errorf("%w: the intent of a replacement: %w", format.ErrMalformed, err)
	}
	return in, nil
}

func (in intent) names() []string { return slices.Sorted(maps.Keys(in.Targets)) }

func sameTargets(a, b intent) bool {
	return maps.EqualFunc(a.Targets, b.Targets, func(a, b intendedEtcd) bool { return a.Run == b.Run })
}

// committedIn reports whether the targets are members of t.
func (in intent) committedIn(t format.TopologyRecord) bool {
	for name, target := range in.Targets {
		if target.Run == "" || t.State().Cuts[name].Run != target.Run {
			return false
		}
	}
	return true
}

// checkCompetitors rejects a replacement that lacks a member which an unfinished one
// has given up. Each of two could otherwise freeze only members that the other takes
// for lost, and both would commit.
func (s *surveyor) checkCompetitors(v *view) error {
	var givenUp []string
	if other, err := parseIntent(v.Clock.Intent); err == nil && !other.committedIn(s.newest) {
		givenUp = other.names()
	}
	for _, state := range v.States {
		if t := state.Topology; t != nil && t.Version() == s.newest.Version() {
			givenUp = append(givenUp, t.Replacing...)
		}
	}
	for _, name := range givenUp {
		if s.targets[name] == nil && v.base.Layout().Number(name) != 0 {
			return invalid(name, "an unfinished replacement has abandoned it: name it too")
		}
	}
	return nil
}

// Finish carries out the intent that the coordinator of t's meta cluster has, up to
// the new clock. It returns nil at once if there is none. Only the Coordinator,
// Directory and Logger of cfg are used.
//
// Finish retries while other processes overtake it, but does not wait long for an
// unavailable cluster.
func Finish(ctx context.Context, cfg Config, t format.TopologyRecord) error {
	s := newSurveyor(cfg)
	s.follow(t)
	return syncutil.RetryPolicy{Retryable: overtaken}.Do(ctx, func(ctx context.Context) error {
		standing, err := clock.ReadCoordinatorState(ctx, s.coordinator)
		if err != nil || len(standing.Intent) == 0 {
			return err
		}
		c := &cutter{surveyor: s, finishing: true}
		if c.intent, err = parseIntent(standing.Intent); err != nil {
			return err
		}
		if err := s.findTargets(ctx, c.intent); err != nil {
			return err
		}
		return c.attempt(ctx)
	})
}

// findTargets sets s.targets to the etcds that an intent names.
func (s *surveyor) findTargets(ctx context.Context, in intent) error {
	clear(s.targets)
	for name, target := range in.Targets {
		conn, err := s.cfg.Directory.FindTarget(ctx, s.newest, name, target.Run, target.Endpoints, silenceTimeout)
		if err != nil {
			return err
		}
		s.targets[name] = newEtcd(conn)
	}
	return nil
}
