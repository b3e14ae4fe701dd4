package repair

import (
	"context"
	"errors"
	"time"

	"github.com/metaetcd/metaetcd/internal/clock"
	"github.com/metaetcd/metaetcd/internal/cluster/damage"
	"github.com/metaetcd/metaetcd/internal/engine"
	"github.com/metaetcd/metaetcd/internal/kv/translate"
)

// errHarmed means that a foreign write has interrupted a round.
var errHarmed = errors.New("metaetcd: a member has been damaged during the repair")

// cut commits the cut of sites on which undo has returned.
func (r *run) cut(ctx context.Context, c Clusters, sites []*site) error {
	// Missing records may have hidden that a member has gone back, too.
	err := each(ctx, sites, func(s *site, ctx context.Context) error {
		if !s.touchedRecords() {
			return nil
		}
		d, err := s.judge(ctx)
		if err == nil && d != nil && !d.Lasting() {
			return beyondRepair(d)
		}
		return err
	})
	if err != nil {
		return err
	}
	p, err := r.open(ctx, c)
	if err == nil {
		defer p.Close()
		// The engine's stream ends at a new foreign write, and the freeze would wait.
		e := p.Now()
		within, done := e.UntilHarmed(ctx)
		if err = e.Damage(); err == nil {
			err = p.NewMover().Cut(within, c.Topology.Version(), func(ctx context.Context) (map[string]int64, error) {
				return settle(ctx, sites)
			})
		}
		err = done(err)
	}
	switch d, damaged := errors.AsType[*damage.Error](err); {
	case errors.As(err, new(irreparable)):
		return err
	case damaged && d.Lasting():
		return errHarmed
	case damaged: // The log has not explained all that the member lacks.
		return beyondRepair(d)
	}
	if err != nil {
		// A later version may have members for which the engine has no clients.
		if now, failed := r.Current(ctx); failed == nil && now.Topology.Version() > c.Topology.Version() {
			return clock.ErrSuperseded
		}
	}
	return err
}

// settle undoes the latest foreign writes, and returns for each site the revision up
// to which none is left.
func settle(ctx context.Context, sites []*site) (map[string]int64, error) {
	err := each(ctx, sites, (*site).undo)
	settled := map[string]int64{}
	for _, s := range sites {
		settled[s.name] = s.followed
	}
	return settled, err
}

// open starts a process that serves no requests, and ignores earlier foreign writes.
func (r *run) open(ctx context.Context, c Clusters) (_ *engine.Process, err error) {
	cfg := engine.Config{
		Coordinator:      c.Coordinator,
		Repairing:        true,
		MaxTxnOps:        translate.MaxTxnOps,
		Timeout:          r.Timeout,
		CacheEntries:     1 << 10,
		LogBytes:         1 << 20,
		ProgressInterval: time.Minute,
		Logger:           r.Logger,
	}
	for name, client := range c.Members {
		cfg.Members = append(cfg.Members, engine.Member{Name: name, Client: client})
	}
	if cfg.Metrics, err = engine.NewMetrics(nil, engine.NewGauges()); err != nil {
		return nil, err
	}
	// It may have to wait for the freeze of a repair that was interrupted.
	ctx, cancel := context.WithTimeout(ctx, r.Timeout+2*clock.FreezeTimeout)
	defer cancel()
	return engine.Open(ctx, cfg)
}
