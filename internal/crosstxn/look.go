package crosstxn

import (
	"bytes"
	"context"
	"slices"

	"golang.org/x/sync/errgroup"

	"github.com/metaetcd/metaetcd/internal/commit"
	"github.com/metaetcd/metaetcd/internal/member"
	"github.com/metaetcd/metaetcd/internal/translate"
)

// look finds out what the transaction is evaluated on. What this process has put last itself it knows, see occupation.since; the members tell
// the rest.
func (x *passage) look(ctx context.Context) (*translate.Cross, error) {
	locked := make([]*translate.Locked, len(x.shares))
	for i := range x.shares {
		if states, known := x.known(&x.shares[i]); known && x.r.cfg.Canary == nil {
			locked[i] = x.shares[i].Pin(states)
		}
	}
	if slices.Contains(locked, nil) {
		if err := x.read(ctx, locked); err != nil {
			return nil, err
		}
	}
	return x.plan.NewCross(x.r.cfg.Ring, x.shares, locked), nil
}

// read asks the members for the shares that are missing in locked.
func (x *passage) read(ctx context.Context, locked []*translate.Locked) error {
	reads, reading := errgroup.WithContext(ctx)
	for i := range x.shares {
		if locked[i] != nil {
			continue
		}
		s := &x.shares[i]
		reads.Go(func() error {
			once, cancel := context.WithTimeout(reading, x.r.cfg.Timeout)
			defer cancel()
			m := x.r.cfg.Members[s.Member]
			believed, _ := x.known(s)
			rd, err := m.ReadKeys(once, s.Keys, true)
			if err != nil {
				if reading.Err() == nil && !commit.Definite(err) { // else it was not this member that failed
					m.NoteAway()
					x.o.leave()
				}
				return err
			}
			x.blame(once, s, believed, rd)
			for j, k := range s.Keys {
				x.r.cfg.Cache.Learn(k, member.Cached(rd.States[j], rd.Rev))
			}
			locked[i] = s.Pin(rd.States)
			return nil
		})
	}
	return reads.Wait()
}

// blame tells the canary of keys that were not as the process believed, unless somebody had ended the occupation by then.
func (x *passage) blame(ctx context.Context, s *translate.Share, believed []translate.State, rd *member.Reading) {
	for i, st := range believed {
		was, is := member.Cached(st, rd.Rev), member.Cached(rd.States[i], rd.Rev)
		was.Version = max(was.Version, is.Version) // a blind put leaves a lower bound
		if x.r.cfg.Canary == nil || was == is {
			continue
		}
		g, err := x.r.cfg.Members[s.Member].Glance(ctx, s.Keys[i], x.r.cfg.Ring.Slot(s.Keys[i]))
		if err == nil && bytes.Equal(g.Lock, x.o.holder.Value()) {
			x.r.cfg.Canary(s.Member, s.Keys[i])
		}
	}
}

// known returns the states of a share's keys, if the process knows all of them exactly.
func (x *passage) known(s *translate.Share) (states []translate.State, known bool) {
	if x.wary || x.plan.NeedValue {
		return nil, false
	}
	since := x.o.since(s.Member)
	for _, k := range s.Keys {
		st, ok := x.r.cfg.Cache.Get(k)
		if !ok || !st.Own || st.NativeMod <= since {
			return nil, false
		}
		states = append(states, member.Uncached(k, st))
	}
	return states, true
}
