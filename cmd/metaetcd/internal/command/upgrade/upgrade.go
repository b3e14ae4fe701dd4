// Package upgrade implements `metaetcd upgrade`, which converts the data on the
// members (the etcd clusters that hold the keys) from storage format 1 to format 2,
// in place.
//
// User values are stored alike in both formats, but history is not. In format 2, each
// etcd revision must include a manifest, a record that lists its writes, and etcd
// cannot amend a past revision. So the upgrade resets the keys that changed since the
// last compaction to their state at that compaction, and writes their history again,
// with manifests. Other keys are not touched.
//
//  1. Read each member's history into a local file, the spool. Nothing is written to
//     the members yet, and the upgrade gives up if a process writes meanwhile.
//  2. Freeze the members, so that no process of format 1 can write or start.
//  3. Finish the transactions that span members and have committed, but have not
//     reached every member. Transactions that have not committed were never
//     acknowledged, and are dropped.
//  4. Read the rest of the history, plan every remaining write as a numbered step,
//     and seal the spool, which marks it as complete.
//  5. Run the steps. Each one advances the member's progress record in the
//     same etcd transaction, so it takes effect exactly once.
//  6. Delete the revision counter on the coordinator, and write the members' topology
//     records, which name the new format. The next process to start rebuilds the
//     counter and the timers of leases.
//
// If the upgrade is interrupted before the spool file is sealed, the file can be
// discarded without losing a key, and a new run starts at step 1. Once the file is
// sealed, a new run continues from it at step 5.
package upgrade

import (
	"context"
	"errors"
	"fmt"
	"io"
	"slices"
	"time"

	"github.com/metaetcd/metaetcd/cmd/metaetcd/internal/cli"
	"github.com/metaetcd/metaetcd/internal/cluster/damage"
	"github.com/metaetcd/metaetcd/internal/etcd/request"
	"github.com/metaetcd/metaetcd/internal/etcd/wire"
	"github.com/metaetcd/metaetcd/internal/format"
	"github.com/metaetcd/metaetcd/internal/keyspace"
	"github.com/metaetcd/metaetcd/internal/syncutil"
)

// quietPeriod is how long the members must see no write before they are frozen.
const quietPeriod = time.Second

// upgrade is one run of the command.
type upgrade struct {
	coordinator cluster
	members     []*member             // sorted by name
	topology    format.TopologyRecord // as it is after the upgrade
	ring        *keyspace.Ring
	freezing    bool // this run has begun to freeze the members
}

// count returns how many members are in a phase.
func (u *upgrade) count(p phase) (n int) {
	for _, m := range u.members {
		if m.phase == p {
			n++
		}
	}
	return n
}

// each calls f for all members concurrently. Its error names the member.
func (u *upgrade) each(ctx context.Context, f func(context.Context, *member) error) error {
	return syncutil.FanOut(ctx, len(u.members), func(ctx context.Context, i int) error {
		return wire.WithMember(u.members[i].Name, f(ctx, u.members[i]))
	})
}

// inOrder is like each, but sequential. Of two competing upgrades, only the upgrade
// that wins the first member reaches the other members.
func (u *upgrade) inOrder(f func(*member) error) error {
	for _, m := range u.members {
		if err := f(m); err != nil {
			return wire.WithMember(m.Name, err)
		}
	}
	return nil
}

// run upgrades the meta cluster, or continues an interrupted upgrade.
func (u *upgrade) run(ctx context.Context, path string, side io.Writer) error {
	rewriting := slices.ContainsFunc(u.members, func(m *member) bool {
		return m.phase == current || m.progress.step > 0
	})
	s, err := openSpool(path, u.topology.ClusterID, !rewriting)
	if err != nil {
		return err
	}
	if err := u.checkSpool(s, rewriting); err != nil {
		return errors.Join(err, s.close())
	}
	if !s.Sealed {
		if err := u.prepare(ctx, s, side); err != nil {
			return errors.Join(u.prepareError(err), s.remove())
		}
	}
	if err := u.rewrite(ctx, s, side); err != nil {
		return errors.Join(fmt.Errorf("%w; %s: keep %s and run `metaetcd upgrade` again to continue", err, staysClosed, path), s.close())
	}
	return s.remove()
}

const staysClosed = "the meta cluster stays closed to both releases until the upgrade is completed"

// prepareError adds to an error of prepare what state the meta cluster is in,
// and how to continue. A request to freeze may take effect although it fails.
func (u *upgrade) prepareError(err error) error {
	if !u.freezing && u.count(frozen) == 0 {
		return fmt.Errorf("%w; no key was changed: run `metaetcd upgrade` again", err)
	}
	return fmt.Errorf("%w; no key was lost, but %s: remove the cause and run `metaetcd upgrade` again (--spool may name a file on another disk)", err, staysClosed)
}

// checkSpool rejects a spool that does not belong to the members' state.
func (u *upgrade) checkSpool(s *spool, rewriting bool) error {
	own := !slices.ContainsFunc(u.members, func(m *member) bool {
		return m.phase == original || m.phase == frozen && m.progress.spool != s.ID
	})
	switch {
	case rewriting && (!s.Sealed || !own):
		return fmt.Errorf("%s is not the spool of the interrupted upgrade: %s", s.path, needSpool)
	case s.Sealed && !own:
		return fmt.Errorf("%s is the spool of an earlier upgrade: remove it, or name another file with --spool", s.path)
	}
	return nil
}

const needSpool = "name that file with --spool, or restore all members from their backups"

// prepare freezes the members and fills and seals the spool.
func (u *upgrade) prepare(ctx context.Context, s *spool, side io.Writer) error {
	if err := s.reset(); err != nil {
		return err
	}
	progress := cli.NewProgress(side, "member revisions read", 0)
	defer progress.Done()
	readers := make([]*reader, len(u.members))
	err := u.each(ctx, func(ctx context.Context, m *member) (err error) {
		if readers[m.index], err = newReader(ctx, m, u.ring, s, progress); err != nil {
			return err
		}
		return readers[m.index].readTo(ctx, m.rev)
	})
	if err != nil {
		return err
	}
	if u.count(frozen) == 0 {
		if err := u.requireQuiet(ctx); err != nil {
			return err
		}
	}
	u.freezing = true
	if err := u.inOrder(func(m *member) error { return m.freeze(ctx, s.ID) }); err != nil {
		return err
	}
	if err := u.each(ctx, u.applyDecisions); err != nil {
		return err
	}
	sources := make([]source, len(u.members))
	err = u.each(ctx, func(ctx context.Context, m *member) (err error) {
		sources[m.index], err = readers[m.index].finish(ctx)
		return err
	})
	if err != nil {
		return err
	}
	if err := plan(ctx, s, u.ring, sources); err != nil {
		return err
	}
	return s.seal()
}

// requireQuiet fails if a member was written to since it was inspected. It does
// not notice an idle process; freezing stops that one.
func (u *upgrade) requireQuiet(ctx context.Context) error {
	if err := syncutil.Pause(ctx, quietPeriod); err != nil {
		return err
	}
	return u.each(ctx, func(ctx context.Context, m *member) error {
		_, rev, err := m.get(ctx, format.KeyFence)
		if err == nil && rev != m.rev {
			err = errors.New("a process is still writing: stop all processes that use the meta cluster")
		}
		return err
	})
}

// applyDecisions sends the parts of the transactions that were decided on a
// member. A part is guarded by its locks, so it takes effect at most once. All
// members are frozen, so no further transaction can be decided.
func (u *upgrade) applyDecisions(ctx context.Context, primary *member) error {
	return primary.scan(ctx, oldTxnPrefix, func(_, value []byte) error {
		parts, err := parseOldDecision(value, len(u.members))
		if err != nil {
			return err
		}
		for index, part := range parts {
			if _, err := u.members[index].Txn(ctx, part); err != nil {
				return fmt.Errorf("applying a decided transaction: %w", err)
			}
		}
		return nil
	})
}

// rewrite runs the steps of a sealed spool and publishes the new format.
func (u *upgrade) rewrite(ctx context.Context, s *spool, side io.Writer) error {
	if err := u.runSteps(ctx, s, side); err != nil {
		return err
	}
	if u.count(current) == 0 {
		if _, err := u.coordinator.Txn(ctx, request.Only(deletePrefix(oldClockPrefix))); err != nil {
			return err
		}
		// Without witnesses, the next clock would skip revisions for fear of a rollback.
		seen := damage.Witnesses{}
		for _, m := range u.topology.Members {
			seen[m.Number] = damage.Witness{Epoch: 1}
		}
		within, cancel := context.WithTimeout(ctx, u.coordinator.Patience)
		defer cancel()
		if err := seen.Store(within, u.topology, u.coordinator.KV); err != nil {
			return err
		}
	}
	return u.inOrder(func(m *member) error {
		if m.phase == current {
			return nil
		}
		t := u.topology
		t.Member = m.Name
		return m.publish(ctx, t)
	})
}

func (u *upgrade) runSteps(ctx context.Context, s *spool, side io.Writer) error {
	// The first step changes no key. It marks the member as depending on this
	// spool, after which no other upgrade takes the member over.
	err := u.inOrder(func(m *member) error {
		if m.phase == current || m.progress.step > 0 {
			return nil
		}
		return m.runStep(ctx, step{})
	})
	if err != nil {
		return err
	}
	var left int64
	for _, m := range u.members {
		if m.phase == frozen {
			left += s.Steps[m.index] + 1 - m.progress.step
		}
	}
	progress := cli.NewProgress(side, "steps written", left)
	defer progress.Done()
	return u.each(ctx, func(ctx context.Context, m *member) error {
		for m.phase == frozen && m.progress.step <= s.Steps[m.index] {
			next, err := s.step(m.index, m.progress.step)
			if err != nil {
				return err
			}
			if err := m.runStep(ctx, next); err != nil {
				return err
			}
			progress.Add(1)
		}
		return nil
	})
}
