package feed

import (
	"context"
	"slices"

	"github.com/metaetcd/metaetcd/internal/cluster/wire"
	"github.com/metaetcd/metaetcd/internal/keyspace"
)

// leaders implements watch.Leaders. Watches do not need the coordinator.
type leaders struct{ cfg *Config }

func (leaders) Required(ctx context.Context) bool { return wire.RequiresLeader(ctx) }

func (l leaders) Lost(keys keyspace.Range) bool {
	return slices.ContainsFunc(l.cfg.Ring.MembersOf(keys.Key, keys.End), func(i int) bool { return l.cfg.Members[i].NoLeader() })
}
