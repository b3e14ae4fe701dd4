package authstore

import (
	"context"

	"github.com/metaetcd/metaetcd/internal/lease"
)

// Grant returns the grant of a lease as far as this process knows, or 0. It
// sends no request.
func (s *Store) Grant(id int64) int64 {
	rec, _ := s.cfg.Now().Leases.Cache().Live(id)
	return rec.Grant
}

// Epoch returns the clock's epoch. The records of holders that were written in
// an earlier one may have been lost.
func (s *Store) Epoch() int64 { return s.cfg.Now().Clock.Epoch() }

// Inspect is [lease.Lessor.Inspect], across changes of the topology.
func (s *Store) Inspect(ctx context.Context, queries []lease.Query) ([]lease.Finding, error) {
	findings := make([]lease.Finding, len(queries))
	err := s.cfg.Route(ctx, func(ctx context.Context, v View) (err error) {
		findings, err = v.Leases.Inspect(ctx, v.Keys, queries)
		return err
	})
	return findings, err
}

// ReadHolders is [lease.Lessor.ReadHolders], across changes of the topology.
func (s *Store) ReadHolders(ctx context.Context, holders []lease.Holder) error {
	return s.cfg.Route(ctx, func(ctx context.Context, v View) error { return v.Leases.ReadHolders(ctx, holders) })
}

// WriteHolder is [lease.Lessor.WriteHolder], across changes of the topology.
func (s *Store) WriteHolder(ctx context.Context, h lease.Holder) error {
	return s.cfg.Route(ctx, func(ctx context.Context, v View) error { return v.Leases.WriteHolder(ctx, h) })
}
