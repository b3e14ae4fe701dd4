package lease

import (
	"context"
	"errors"
	"math"
	"slices"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
)

// Log finds the revision of a Revoke; see package read.
type Log interface {
	StartHeader(ctx context.Context) (header func(context.Context) *pb.ResponseHeader)
	BeginLeaseSearch(id, before int64) Search
}

// Search finds the revision at which a lease lost its last key.
type Search interface {
	LeaseEnd(ctx context.Context, revoked Revocation) (int64, error)
	Close()
}

// Revoke ends a lease. It returns once the keys are deleted, with the revision
// at which the last one went. Each step waits for the clusters that it names,
// and repeats its requests after transient errors. The package's comment defines
// timer, sentinel and record. Like any request, it first waits while a new topology
// replaces the engine.
//
//  1. Read the sentinel and the clock from the coordinator, at the same time.
//     The latter waits up to a second for the feed and a member (Log.StartHeader).
//     If there is no sentinel, reap what any member has left of the lease, and
//     return rpctypes.ErrGRPCLeaseNotFound (clear).
//  2. Revoke the timer on the coordinator, which deletes the sentinel. From
//     here on, the reapers finish the work if the caller leaves or dies.
//  3. Mark the record dead on every member, so that no key can be attached
//     (markDead). This first reads the records that are not cached, and waits up
//     to maxGroupWait for concurrent calls. It is repeated until the transactions
//     that hold the lease have finished, but waits for no later ones (markHeld).
//  4. Read the keys from their members, after a wait for one of maxValueReads
//     if their values are needed. Delete them with Config.Delete, which is an
//     ordinary write and waits wherever one does (deleteKeys).
//  5. Remove the dead records (removeRecords), again in a group. While keys
//     move, this first reads every member.
//  6. If another process may have deleted the last key, wait until the log has
//     all members' writes, and search it (Search.LeaseEnd).
//
// Steps 3 to 5 are a reap. If this process is already reaping the lease, the call
// waits for that reap instead. Steps 1 to 5 are an attempt, which ends in a
// state. The state says what untilDone waits for before the next attempt.
//
// While any member is down, Revoke does not return, because another process may
// still reach that member and attach a key. But the timer is revoked, and the
// other members accept no more keys. Their keys go once the outage has lasted for
// wire.NoLeaderAfter, and the rest when their own member returns. A full member
// is skipped at once, and Revoke then fails with its error. The end of ctx ends
// every wait, and with WithRequireLeader so does a member without a leader.
func (c *Call) Revoke(ctx context.Context, l *Lessor, log Log, id int64) (rev int64, err error) {
	c.id = id
	r := &revoker{call: c, lessor: l, log: log, header: log.StartHeader(ctx)}
	l.marks.announce(id)
	l.removals.announce(id)
	err = l.untilDone(ctx, r.attempt)
	l.marks.withdraw(id)
	l.removals.withdraw(id)
	if r.search != nil {
		defer r.search.Close()
	}
	switch {
	case err != nil:
		if c.grant != 0 {
			l.takeOver(grant{id, c.grant}) // The reap outlives the call.
		}
		return 0, err
	case c.grant == 0:
		return 0, rpctypes.ErrGRPCLeaseNotFound
	}
	return r.search.LeaseEnd(ctx, r.revocation())
}

// revoker is the part of a Revoke that one Lessor serves.
type revoker struct {
	call   *Call
	lessor *Lessor
	log    Log
	header func(context.Context) *pb.ResponseHeader // waits for the read of the clock
	search Search                                   // nil until the first step is done
	epoch  int64                                    // of the last attempt
	reaped reapResult                               // of all attempts
}

// attempt takes steps 1 to 5 of Revoke.
func (r *revoker) attempt(ctx context.Context, epoch int64, guard []*pb.Compare) (outcome, error) {
	c, l := r.call, r.lessor
	if epoch != r.epoch { // A rebuild may have restored the lease, which then took new keys.
		r.epoch = epoch
		clear(r.reaped.keylessSince)
	}
	s, exists, err := l.sentinelIn(ctx, guard, c.id)
	if err != nil {
		return outcome{}, err
	}
	if !exists && c.grant == 0 {
		return l.clear(ctx, epoch, guard, c.id)
	}
	if c.grant == 0 { // After a rollback, the sentinel may belong to an earlier grant of the id.
		if err := l.checkMissing(ctx, epoch, guard, l.cache.grantsBesides(grant{c.id, s.Grant})); err != nil {
			return outcome{}, err
		}
	}
	if r.search == nil {
		if c.before == nil {
			c.before = r.header(ctx)
		}
		r.search = r.log.BeginLeaseSearch(c.id, c.before.Revision)
	}
	if c.grant == 0 || c.grant == s.Grant {
		gone, err := r.deleteSentinel(ctx, s)
		if !gone {
			return outcome{stateBusy, errors.New("the lease's timer has changed")}, err
		}
	}
	result, err := l.reap(ctx, epoch, grant{c.id, c.grant}, reapAlways)
	r.reaped.add(result)
	return result.outcome, err
}

// deleteSentinel revokes the timer of a sentinel that the attempt has read. It
// reports whether that proves the sentinel gone.
func (r *revoker) deleteSentinel(ctx context.Context, s sentinel) (gone bool, err error) {
	c, l := r.call, r.lessor
	if s.timer == 0 {
		return false, l.restoreTimer(ctx, c.id)
	}
	switch err := l.adoptSentinel(ctx, c.id, s.LeaseRecord); {
	case errors.Is(err, errGone):
		return false, nil
	case err != nil:
		return false, err
	}
	stopped, err := l.stopTimer(ctx, s.Grant)
	if stopped || err != nil { // A request that failed may have been applied.
		c.grant = s.Grant
	}
	return stopped && s.timer == s.Grant, err
}

// Revocation is what a Revoke call knows about the revision at which its lease lost
// its last key. The call must return that revision, but another process may have
// deleted or detached the last key. Search.LeaseEnd settles that from the log.
//
// For example, a lease had /a on member 0, /b on member 1, and no key on member 2,
// whose highest stamp was 40 when the call marked the lease dead. The call deletes /a
// at revision 50, while member 1 is unavailable. When member 1 returns, another
// process deletes /b first, at revision 53. The call then knows:
//
//	Rev           50
//	KeylessSince  {2: 40}
//	Unsettled     {1: math.MaxInt64}
//
// LeaseEnd searches member 1 above revision 50, and returns 53. It need not search
// member 2, where the lease cannot have lost a key above revision 40.
type Revocation struct {
	Grant int64
	Rev   int64 // of the call's last delete, or 0

	// Both maps list members on which another reaper or a writer may have taken keys
	// from the lease above Rev. They map the member's index to the highest revision at
	// which that can have happened.
	//
	// KeylessSince has the members on which the lease had no key when the call marked it
	// dead. Unsettled has the members for which the call knows no such limit.
	KeylessSince, Unsettled map[int]int64
}

// revocation tells what the reaps of a call leave open.
func (r *revoker) revocation() Revocation {
	revoked := Revocation{Grant: r.call.grant, Rev: r.reaped.rev, KeylessSince: map[int]int64{}, Unsettled: map[int]int64{}}
	for _, i := range r.lessor.allMembers {
		since, keyless := r.reaped.keylessSince[i]
		switch {
		case slices.Contains(r.reaped.settled, i):
		case keyless:
			revoked.KeylessSince[i] = since
		default:
			revoked.Unsettled[i] = math.MaxInt64
		}
	}
	return revoked
}
