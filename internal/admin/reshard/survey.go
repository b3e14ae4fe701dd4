package reshard

import (
	"context"
	"slices"

	"github.com/metaetcd/metaetcd/internal/cluster/topology"
	"github.com/metaetcd/metaetcd/internal/etcd/wire"
	"github.com/metaetcd/metaetcd/internal/format"
	"github.com/metaetcd/metaetcd/internal/keyspace"
)

// Amount is a number of keys and their size, with their values.
type Amount struct{ Keys, Bytes int64 }

// MemberPlan is what a move does to one member.
type MemberPlan struct {
	Name                   string
	Before, After, In, Out Amount
}

// Plan runs the checks of Reshard and returns what the move would do to each
// member, sorted by name. It reads every key and value, and writes nothing.
func (m *Mover) Plan(ctx context.Context, change Change) ([]MemberPlan, error) {
	return m.plan(ctx, change, exact)
}

// Estimate is like Plan, but extrapolates the sizes from a sample of the values. It does
// not check the members' free space, because a sample is not enough to reject a move.
func (m *Mover) Estimate(ctx context.Context, change Change) ([]MemberPlan, error) {
	return m.plan(ctx, change, sampleOfAll)
}

func (m *Mover) plan(ctx context.Context, change Change, s sampling) (plans []MemberPlan, err error) {
	err = m.run(ctx, func(ctx context.Context, v *View) (bool, error) {
		p, err := resolve(v, change)
		if err != nil {
			return false, err
		}
		if v.State().Stage != "" {
			return false, inProgress(v)
		}
		members, err := m.preflight(ctx, v, p)
		if err != nil {
			return false, err
		}
		flows, err := m.survey(ctx, v, members, p.layout, s)
		if err != nil {
			return false, err
		}
		plans = flows.plans(append(v.Layout().Names(), p.layout.Names()...))
		if s == exact {
			err = m.freeSpace(ctx, members, flows).check(flows)
		}
		return err == nil, err
	})
	return plans, err
}

// route is a key's member in the current layout and in the next.
type route struct{ from, to string }

// router finds the routes of keys.
type router struct {
	now, next           *keyspace.Ring
	nowNames, nextNames []string
}

func newRouter(now, next format.Layout) (r router, err error) {
	if r.now, err = topology.LayoutRing(now); err != nil {
		return r, err
	}
	r.nowNames, r.nextNames = now.Names(), next.Names()
	r.next, err = topology.LayoutRing(next)
	return r, err
}

func (r router) of(key []byte) route {
	return route{r.nowNames[r.now.MemberOf(key)], r.nextNames[r.next.MemberOf(key)]}
}

// group returns the keys whose routes satisfy keep, by route.
func (r router) group(keys [][]byte, keep func(route) bool) map[route][][]byte {
	groups := map[route][][]byte{}
	for _, key := range keys {
		if way := r.of(key); keep(way) {
			groups[way] = append(groups[way], key)
		}
	}
	return groups
}

// flows has the keys on each route.
type flows map[route]Amount

func (f flows) sum(keep func(route) bool) (total Amount) {
	for r, a := range f {
		if keep(r) {
			total.Keys, total.Bytes = total.Keys+a.Keys, total.Bytes+a.Bytes
		}
	}
	return total
}

func (f flows) moving() Amount { return f.sum(func(r route) bool { return r.from != r.to }) }

func (f flows) plans(names []string) (plans []MemberPlan) {
	slices.Sort(names)
	for _, name := range slices.Compact(names) {
		plans = append(plans, MemberPlan{
			Name:   name,
			Before: f.sum(func(r route) bool { return r.from == name }),
			After:  f.sum(func(r route) bool { return r.to == name }),
			In:     f.sum(func(r route) bool { return r.to == name && r.from != name }),
			Out:    f.sum(func(r route) bool { return r.from == name && r.to != name }),
		})
	}
	return plans
}

// sampling selects the values that a survey reads.
type sampling struct {
	stride         int  // The survey reads one value for every stride keys.
	includeStaying bool // The survey also covers the keys that stay on their members.
}

var (
	exact          = sampling{stride: 1, includeStaying: true}
	sampleOfAll    = sampling{stride: 64, includeStaying: true}
	sampleOfMoving = sampling{stride: 64}
)

// survey counts the keys on each route to a layout, and extrapolates their size from
// the values that it reads.
func (m *Mover) survey(
	ctx context.Context, v *View, members map[string]*Member, to format.Layout, s sampling,
) (flows, error) {
	routes, err := newRouter(v.Layout(), to)
	if err != nil {
		return nil, err
	}
	found := flows{}
	ctx = new(wire.Scan).Unlimited(ctx)
	for _, name := range v.Layout().Names() {
		source, chunks := members[name], chunker{}
		err := source.scan(ctx, firstKey, func(keys [][]byte) error {
			for way, keys := range routes.group(keys, func(r route) bool { return r.from == name && (s.includeStaying || r.to != name) }) {
				var sample [][]byte
				for part := range slices.Chunk(keys, s.stride) {
					sample = append(sample, part[0])
				}
				bytes, err := sizeOf(ctx, source, &chunks, sample)
				if err != nil {
					return err
				}
				a := found[way]
				found[way] = Amount{a.Keys + int64(len(keys)), a.Bytes + bytes*int64(len(keys))/int64(len(sample))}
			}
			return nil
		})
		if err != nil {
			return nil, err
		}
	}
	return found, nil
}

// sizeOf reads keys and returns their total size.
func sizeOf(ctx context.Context, m *Member, chunks *chunker, keys [][]byte) (total int64, err error) {
	for len(keys) > 0 {
		chunk := keys[:min(chunks.next(chunkBytes), wire.MaxScanValues, len(keys))]
		keys = keys[len(chunk):]
		kvs, err := m.get(ctx, chunk, false)
		if err != nil {
			return 0, err
		}
		bytes := 0
		for _, kv := range kvs {
			bytes += size(kv)
		}
		chunks.observe(len(chunk), bytes)
		total += int64(bytes)
	}
	return total, nil
}
