package reshard

import (
	"context"
	"maps"

	"github.com/metaetcd/metaetcd/internal/format"
)

// Cut commits a cut of members that remain the same etcds, as the version after the
// given one. It commits nothing if another version has followed already.
//
// settle undoes the foreign writes on the members to cut. For each, it returns a
// revision of that member, from the time of the call, up to which none is left. It
// runs before each freeze, and again within it.
func (m *Mover) Cut(ctx context.Context, version int64, settle func(context.Context) (map[string]int64, error)) error {
	return m.run(ctx, func(ctx context.Context, v *View) (done bool, err error) {
		if v.Version() != version {
			return true, nil
		}
		members, err := m.connect(ctx, v, v.Layout().Names())
		if err != nil {
			return false, err
		}
		var settled map[string]int64
		return false, m.commit(ctx, v, step{
			next: func(t format.TopologyRecord) format.TopologyRecord { return t },
			frozen: func(ctx context.Context, _ int64) (err error) {
				settled, err = settle(ctx)
				return err
			},
			advance: func(b format.Boundary) (format.TopologyRecord, error) {
				cut := format.CutSpec{Members: map[string]*format.Replacement{}, Endpoints: map[string][]string{}}
				for name := range settled {
					cut.Members[name] = nil
				}
				for name, member := range members {
					cut.Endpoints[name] = member.Endpoints
				}
				// The boundary was read later. A foreign write in between must remain
				// above the cut, where processes find it.
				maps.Copy(b.Revisions, settled)
				return v.AfterCut(cut, b)
			},
		})
	})
}
