package engine

import "github.com/metaetcd/metaetcd/internal/kv/commit"

// maxPremiseSearch limits the events that keyUnchanged searches in the merged log. A successful
// search saves a proof: a request to another member, which confirms that a key that a transaction
// depends on is unchanged. But the search delays writes that already have their stamps, so if there
// are more events, as after a long pause, the proof is sent instead.
const maxPremiseSearch = 1024

// keyUnchanged implements commit.Config.Unchanged. It reports whether the merged log shows that no
// write with a stamp in (from, to] has changed key.
func (e *Engine) keyUnchanged(member int, key []byte, from, to int64) bool {
	f := e.Feeds.Now()
	return f != nil && f.Log.UnchangedWithin([]int{member}, key, nil, from, to, maxPremiseSearch)
}

// needsProof implements commit.Config.NeedsProof. pr is the state of a key on another member, on
// which a write depends. needsProof reports whether that member must confirm the state even if the
// merged log shows no write to the key. That is so in two cases, in which the key may be gone
// although no write has deleted it:
//
//   - The key's member is damaged.
//   - The key's lease has ended. The deletion of an ended lease's keys skips a member that is down
//     or full, and proceeds on the others. Without the confirmation, an application's deposed
//     leader could keep writing on the strength of its election key for as long as the outage
//     lasts.
func (e *Engine) needsProof(pr commit.Premise) bool {
	lease := pr.State.KV.GetLease()
	return e.isDamaged(pr.Member) || (lease != 0 && e.Leases.Cache().Dead(lease))
}
