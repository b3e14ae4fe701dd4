package engine

import (
	"cmp"
	"context"
	"errors"
	"maps"
	"slices"
	"sync"

	"github.com/metaetcd/metaetcd/internal/cluster/member"
	"github.com/metaetcd/metaetcd/internal/cluster/wire"
)

// Health reads the clock and each member's records, and checks for alarms and
// foreign keys. It joins the problems that it finds, each naming its cluster.
// If there are none, it warns of wrong endpoints and outdated servers.
func (e *Engine) Health(ctx context.Context) error {
	if _, err := e.Feeds.Wait(ctx); err != nil {
		return err
	}
	within, cancel := e.Stopper.WithContext(ctx)
	defer cancel()
	errs := make([]error, len(e.Members)+1)
	var wg sync.WaitGroup
	for i, m := range e.Members {
		wg.Go(func() { errs[i] = e.memberHealth(within, m) })
	}
	for _, servers := range e.clusters {
		wg.Go(func() { _, _ = servers.Version(within) }) // the other checks report an outage
		wg.Go(func() { servers.Recheck(within) })
	}
	errs[len(e.Members)] = e.coordinatorHealth(within)
	wg.Wait()
	for i, m := range e.Members {
		switch guard := e.guards[i]; {
		case guard.Damage().Lasting():
			errs[i] = guard.ErrWithKeys()
		case wire.IsTransient(errs[i]):
			errs[i] = cmp.Or(e.refusals(m.Name), errs[i])
		}
	}
	if errors.As(errors.Join(errs...), new(*member.ForeignKeyError)) {
		_ = e.confirm(ctx) // A later version may have made the key a stray, or repaired it; then e stops.
	}
	if e.Stopper.Stopped() {
		return e.Stopper.Cause()
	}
	warnings := e.wrongEndpoints()
	for _, name := range slices.Sorted(maps.Keys(e.clusters)) {
		outdated, _ := e.outdatedServers(name)
		warnings = append(warnings, outdated...)
	}
	return cmp.Or(errors.Join(errs...), errors.Join(warnings...))
}

func (e *Engine) coordinatorHealth(ctx context.Context) error {
	var alarm error
	var wg sync.WaitGroup
	wg.Go(func() { alarm = e.coordinator().Alarms(ctx) })
	err := e.Clock.Ping(ctx)
	wg.Wait()
	if err != nil {
		return wire.WithMember("", err)
	}
	return alarm
}

func (e *Engine) memberHealth(ctx context.Context, m *member.Member) error {
	var records, alarm, foreign error
	var wg sync.WaitGroup
	wg.Go(func() { records = e.guards[m.Index].Examine(ctx) })
	wg.Go(func() { alarm = e.clusters[m.Name].Alarms(ctx) })
	wg.Go(func() {
		foreign = m.ScanForeignKeys(ctx, func(key []byte) bool {
			return e.ring.MemberOf(key) == m.Index
		}, foreignScanKeys)
	})
	wg.Wait()
	if records == nil && !m.Up() && e.clusters[m.Name].Proxied() {
		return wire.WithMember(m.Name, wire.ErrProxy)
	}
	if records != nil { // the other checks would add nothing
		return records
	}
	return errors.Join(alarm, foreign)
}

// foreignScanKeys is how many keys of each member one call of Health checks.
// The next call continues after them.
const foreignScanKeys = 1000
