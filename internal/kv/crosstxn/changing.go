package crosstxn

import (
	"time"

	"github.com/cespare/xxhash/v2"

	"github.com/metaetcd/metaetcd/internal/log/feed"
)

// A process remembers the compared keys that change too often to be premises, and locks them at
// once. Otherwise each transaction that compares a busy key would fail maxUnproved times, and take
// four times as long in TestASlowTransactionGetsABusyLock. This affects speed, never results.
//
// A key counts as changing from when a transaction gives up its premises. That ends once
// steadyAttempts attempts in a row have found the key in the same state, or once no attempt has
// seen a change for the time of steadyRequests requests. Both must be long enough for the key's
// writer to take locks too, because the attempts' locks keep it out until then.
const (
	steadyAttempts = 8
	steadyRequests = 32
	// maxChanging limits the keys in Runner.changing.
	maxChanging = 1024
)

// change is the last change of a key that an attempt has seen.
type change struct {
	mod      int64     // mod is the member revision of the key's last put.
	attempts int       // attempts counts the attempts that have found mod.
	expires  time.Time // expires is when the key counts as steady, unless it changes again.
}

// IsChanging reports whether a compared key changes too often to be a premise.
func (r *Runner) IsChanging(key []byte) bool {
	_, changing := r.lastChange(key)
	return changing
}

func (r *Runner) lastChange(key []byte) (last change, changing bool) {
	last, found := r.changing.Get(xxhash.Sum64(key))
	return last, found && last.attempts < steadyAttempts && time.Now().Before(last.expires)
}

// changeExpiry returns when a change that the transaction sees now expires.
func (x *twoPhaseTxn) changeExpiry() time.Time {
	_, slowest := x.runner.waitTimes.extremes(x.plan.Members...)
	return time.Now().Add(max(feed.MinLockTTL, steadyRequests*slowest))
}

// noteChanging makes keys count as changing. It does not wait until they are locked, because the
// transactions that wait for the same latches would meanwhile fail one after another.
func (x *twoPhaseTxn) noteChanging(keys [][]byte) {
	for _, key := range keys {
		x.runner.changing.Add(xxhash.Sum64(key), change{expires: x.changeExpiry()})
	}
}

// noteChanges records the states of the changing keys that the attempt has locked.
func (x *twoPhaseTxn) noteChanges() {
	if len(x.lockedCompared) == 0 {
		return
	}
	state := x.state()
	for _, key := range x.lockedCompared {
		last, changing := x.runner.lastChange(key)
		if !changing {
			continue
		}
		if mod := state.State(key).MemberMod; mod != last.mod {
			last = change{mod: mod, expires: x.changeExpiry()}
		}
		last.attempts++
		x.runner.changing.Add(xxhash.Sum64(key), last)
	}
}
