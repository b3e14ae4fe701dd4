package crosstxn

import (
	"slices"

	"go.etcd.io/etcd/api/v3/mvccpb"

	"github.com/metaetcd/metaetcd/internal/cluster/member"
	"github.com/metaetcd/metaetcd/internal/kv/translate"
)

// predictor guesses from the state cache whether a transaction would write nothing. A snapshot
// can then confirm that without locks. It affects speed, never results.
type predictor struct {
	cache   *member.StateCache
	plan    *translate.Plan
	swapped [][]byte // see translate.Plan.Swapped
	stamps  []int64  // of swapped, when the transaction arrived
	// wrong is set once a snapshot has refuted a prediction. The transaction then takes
	// its locks whatever the cache says, and so cannot starve.
	wrong bool
}

func newPredictor(cache *member.StateCache, plan *translate.Plan) predictor {
	p := predictor{cache: cache, plan: plan, swapped: plan.Swapped()}
	for _, key := range p.swapped {
		if plan.RequiresAbsent(key) {
			// The feed updates only cached keys. Every key was absent at member revision 0.
			cache.Learn(key, member.KeyState{})
		}
	}
	p.stamps = p.cachedStamps()
	return p
}

// predictsNoWrite reports whether the transaction should ask a snapshot before it takes locks.
// The cache has no values, so a compare-and-swap counts as lost once its key has changed.
func (p *predictor) predictsNoWrite() bool {
	return !p.wrong && (!slices.Equal(p.stamps, p.cachedStamps()) || p.failsOnCache())
}

// cachedStamps returns the mod revision of each swapped key, 0 if it is absent, and -1 if it is
// unknown. An absent key becomes unknown when another process creates it.
func (p *predictor) cachedStamps() []int64 {
	stamps := make([]int64, len(p.swapped))
	for i, key := range p.swapped {
		stamps[i] = -1
		if s, found := p.cache.PeekOverwritten(key); found {
			stamps[i] = s.Stamp
		}
	}
	return stamps
}

// failsOnCache reports whether the transaction writes nothing on the cached states.
func (p *predictor) failsOnCache() bool {
	if p.plan.NeedValue || p.plan.Exclusive() {
		return false
	}
	v := cacheView{p.cache, new(bool)}
	run, err := p.plan.Evaluate(v)
	return err == nil && !run.Writes(v) && !*v.unknown
}

// cacheView is a translate.View of the state cache. It has no ranges.
type cacheView struct {
	cache   *member.StateCache
	unknown *bool // set when Get misses the cache
}

// Get implements translate.View. It also uses keys that another process has overwritten,
// because their revisions are known.
func (v cacheView) Get(key []byte) *mvccpb.KeyValue {
	s, ok := v.cache.GetOverwritten(key)
	*v.unknown = *v.unknown || !ok
	return member.FromCached(key, s).KV
}

// Range implements translate.View.
func (v cacheView) Range(translate.Range) []*mvccpb.KeyValue { return nil }
