package engine

import "github.com/metaetcd/metaetcd/internal/kv/commit"

// maxPremiseSearch limits the events that are searched to save one proof. The search delays a
// wave that has its stamps, so after a long pause the proof is sent instead.
const maxPremiseSearch = 1024

// keyUnchanged implements commit.Config.Unchanged.
func (e *Engine) keyUnchanged(member int, key []byte, from, to int64) bool {
	f := e.Feeds.Now()
	return f != nil && f.Log.UnchangedWithin([]int{member}, key, nil, from, to, maxPremiseSearch)
}

// needsProof implements commit.Config.NeedsProof. A key may be gone without a stamp in two ways:
//
//   - Its member is damaged.
//   - Its lease has ended. A reap skips a member that is down or full, and deletes the lease's
//     other keys. The deposed leader would then keep writing for as long as the outage lasts.
func (e *Engine) needsProof(pr commit.Premise) bool {
	lease := pr.State.KV.GetLease()
	return e.isDamaged(pr.Member) || (lease != 0 && e.Leases.Cache().Dead(lease))
}
