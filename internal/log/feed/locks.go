package feed

import (
	"context"
	"time"

	"github.com/metaetcd/metaetcd/internal/keyspace"
)

// Resolver finishes the transactions whose writers died while holding locks.
// Each feed has its own.
type Resolver interface {
	// Run runs until ctx is done, which happens when the feed ends. It is
	// called once.
	Run(ctx context.Context)
	// Kick makes the resolver check the locks. It never blocks and may be
	// called before Run.
	Kick()
}

const (
	// MinLockTTL is the shortest time that other processes wait before they abort a transaction
	// that holds locks. Most transactions finish sooner.
	MinLockTTL = 100 * time.Millisecond
	// MaxLockTTL limits the TTL that a transaction requests for its locks, unless other processes
	// keep aborting the transaction.
	MaxLockTTL = 2 * time.Second
)

// AwaitUnlocked waits while cross-member transactions lock the keys' slots (their hash buckets),
// because the member would reject a write to them. If whole is set, it waits for all locks on the
// member. It waits at most MaxLockTTL, or MinLockTTL if whole is set. free is false on a timeout or
// if ctx is done. That is not an error, and the caller may still attempt its write. AwaitUnlocked
// returns an error only if Current.Wait fails.
func (c *Current) AwaitUnlocked(
	ctx context.Context, ring *keyspace.Ring, member int, whole bool, keys ...[]byte,
) (free bool, err error) {
	f, err := c.Wait(ctx)
	if err != nil || f.Log.Locked() == 0 {
		return true, err
	}
	if whole {
		ctx, cancel := context.WithTimeout(ctx, MinLockTTL)
		defer cancel()
		return f.Log.WaitAllUnlocked(ctx, member, 0) == nil, nil
	}
	ctx, cancel := context.WithTimeout(ctx, MaxLockTTL)
	defer cancel()
	slots := make([]int, len(keys))
	for i, k := range keys {
		slots[i] = ring.Slot(k)
	}
	return f.Log.WaitUnlocked(ctx, member, 0, slots...) == nil, nil
}
