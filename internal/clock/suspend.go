package clock

import (
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"sync"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/metaetcd/metaetcd/internal/etcd/request"
	"github.com/metaetcd/metaetcd/internal/etcd/wire"
	"github.com/metaetcd/metaetcd/internal/format"
	"github.com/metaetcd/metaetcd/internal/syncutil"
)

// A suspension is the part of a freeze that happens on the coordinator: the freezer
// deletes the clock, and leaves a note (keyFrozen) that asks other processes not to
// rebuild it yet. A suspension needs neither a clock nor a member. It is safe at any time,
// because the protocol allows a coordinator to lose its clock at any time.
//
// A rebuild needs every member, so it cannot end a freeze that replaces lost members. Such
// a freeze therefore stores an intent, a description from which any process can finish the
// replacement. The intent is part of the record keyRevoked, so creating the next clock
// deletes it, whichever release creates that clock.

const (
	// intentMark separates the intent from the epoch in keyRevoked.
	intentMark = "\n"
	// renewInterval is how often KeepAlive rewrites the freeze note (keyFrozen). Each change makes
	// the other processes wait for another FreezeTimeout.
	renewInterval = FreezeTimeout / 4
	// noteTimeout limits a request that renews or removes the freeze note.
	noteTimeout = time.Second

	// DistrustWait is how long a freezer that replaces an unreachable coordinator must wait after
	// it has raised the members' epoch. By then, no process serves reads from the old
	// coordinator's clock (trust.go). The wait allows for machines whose timers run at rates that
	// differ by a tenth.
	DistrustWait = trustPeriod * 11 / 10
)

// CoordinatorState is the state of a coordinator as a freezer reads it. The coordinator may have
// no clock.
type CoordinatorState struct {
	EtcdID  uint64 // etcd's own cluster id
	Cluster uint64 // the meta cluster that it serves, or 0
	Version int64  // the version of the clock's topology, or 0 if there is no clock
	Epoch   int64  // the clock's epoch, or 0 if there is no clock
	// Now is the clock's value. While a process holds the clock, it is the value at the start of
	// that hold.
	Now    int64
	Frozen bool   // Frozen is true while a freeze note asks the other processes to wait.
	Layout []byte // Layout is the encoded topology that the coordinator stores; see ReadLayout.
	// Intent is the Suspension.Intent of the last freezer, from which any process can finish that
	// freezer's work. It is stored until the next clock is created.
	Intent []byte

	found *records
}

// ReadCoordinatorState reads the state of a coordinator in one transaction.
func ReadCoordinatorState(ctx context.Context, coordinator pb.KVClient) (CoordinatorState, error) {
	ctx, cancel := context.WithTimeout(ctx, rpcTimeout)
	defer cancel()
	resp, err := coordinator.Txn(ctx, &pb.TxnRequest{Success: []*pb.RequestOp{request.Get(keyLayout), request.Get(keyFrozen), readRecords}})
	found, err := recordsFrom(resp, wire.WithMember("", err))
	if err != nil {
		return CoordinatorState{}, err
	}
	s := CoordinatorState{
		EtcdID:  resp.Header.GetClusterId(),
		Cluster: found.cluster(),
		Layout:  request.Found(resp.Responses[0]).GetValue(),
		Frozen:  request.Found(resp.Responses[1]) != nil,
		Intent:  found.intent,
		found:   found,
	}
	if found.epochRaw != nil {
		s.Version = max(found.epoch.Layout, 1)
		s.Epoch = found.epoch.Epoch
		s.Now = found.clock()
	}
	return s, nil
}

// FreezeEpoch returns the epoch to which a new freeze must raise the members. Freezes have epochs
// of their own, which never get a clock. members is the highest epoch of any member.
//
// If the coordinator has a clock that is not behind the members, the result is the freeze epoch
// that follows the clock's epoch. Otherwise FreezeEpoch skips a freeze epoch, because another
// freezer may have deleted the clock and be using that epoch.
func (s CoordinatorState) FreezeEpoch(members int64) int64 {
	if s.Epoch > 0 && s.Epoch >= members {
		return format.FreezeEpoch(s.Epoch)
	}
	ended, _ := s.found.ended()
	return format.FreezeEpoch(format.NextEpoch(max(members, s.found.claim, ended+1)))
}

// MemberProgress is the highest epoch, and the highest stamp or fence, that a caller has read from
// the members.
type MemberProgress struct{ Epoch, Stamp int64 }

// KeepsUpWith reports whether the coordinator's records are at least as recent as the members'
// epoch and stamps, so that there is no sign that the coordinator has lost data. s must have been
// read after the members. The coordinator's value of a held clock does not advance, so for a held
// clock KeepsUpWith compares only the epochs, as the revocation of a hold does.
func (s CoordinatorState) KeepsUpWith(members MemberProgress) bool {
	r := s.found
	if r.epochRaw != nil {
		coversStamps := r.ownership.Held || s.Now >= members.Stamp
		return !r.damaged && s.Epoch >= members.Epoch && coversStamps
	}
	ended, err := r.ended()
	return err == nil && ended > 0 && members.Epoch <= max(format.FreezeEpoch(ended), r.claim)
}

// CheckVacant checks that an etcd can become the coordinator of the meta cluster with the ID
// cluster. It returns a *ForeignCoordinatorError if the etcd has any key other than those that a
// Suspension of that meta cluster leaves. The key that stores Suspension.Intent (keyRevoked) is
// allowed only if intended is set.
func CheckVacant(ctx context.Context, etcd pb.KVClient, cluster uint64, intended bool) error {
	if _, err := Inspect(ctx, etcd, cluster); err != nil {
		return err
	}
	ctx, cancel := context.WithTimeout(ctx, rpcTimeout)
	defer cancel()
	resp, err := etcd.Range(ctx, &pb.RangeRequest{Key: []byte{0}, RangeEnd: []byte{0}, KeysOnly: true, Limit: 4})
	for _, kv := range resp.GetKvs() {
		key := string(kv.Key)
		leftBySuspension := key == keyIncarnation || key == keyFrozen || (intended && key == keyRevoked)
		if !leftBySuspension {
			return &ForeignCoordinatorError{Key: kv.Key}
		}
	}
	return wire.WithMember("", err)
}

// Suspension deletes a coordinator's clock, makes any rebuild in progress fail, and leaves
// a note that asks the other processes to wait. It is not safe for concurrent use.
type Suspension struct {
	Coordinator pb.KVClient
	ClusterID   uint64 // the meta cluster's id
	// IntactEpoch tells the next rebuild that the coordinator has lost no data. A freezer that
	// knows this sets it to the epoch of its freeze. If it is 0, the next rebuild calls
	// Config.Restore.
	IntactEpoch int64
	Intent      []byte // Intent describes how another process can finish the freezer's work. It may be nil.

	// note is the random prefix of the value that this Suspension has stored at keyFrozen. It is
	// empty if there is no such value.
	note     string
	stop     context.CancelFunc
	renewing sync.WaitGroup
}

// Begin deletes the clock and stores the note that asks other processes to wait. Unless from is
// nil, it fails with ErrOvertaken if the coordinator is frozen, or has changed since from was
// read. The caller must call Thaw afterwards, also after an error.
func (s *Suspension) Begin(ctx context.Context, from *CoordinatorState) error {
	s.note = rand.Text()
	// Writing a new incarnation record makes every rebuild in progress fail its guard. The
	// record also tells starting processes which meta cluster the coordinator serves.
	incarnation := incarnationRecord{Nonce: rand.Text(), Cluster: s.ClusterID}.encode()
	req := &pb.TxnRequest{Success: []*pb.RequestOp{
		// Delete only the records between the keys that this transaction puts, because etcd rejects
		// a put within a deleted range.
		deleteRecords(clockPrefix, keyRevoked),
		s.recordEnd(from),
		deleteRecords(keyRevoked+"\x00", keyIncarnation),
		request.Set(keyIncarnation, incarnation),
		deleteRecords(keyIncarnation+"\x00", clockEnd),
		request.Set(keyFrozen, []byte(s.note)),
	}}
	if from != nil {
		was := from.found
		if err := was.check(s.ClusterID); err != nil {
			return err
		}
		req.Compare = []*pb.Compare{
			absent(keyFrozen),
			unchanged(keyIncarnation, was.incarnationRaw, was.incarnationRaw != nil),
			unchanged(keyEpoch, was.epochRaw, was.epochRaw != nil),
			unchanged(keyRevoked, was.revokedRaw, was.revoked),
		}
	}
	resp, err := senderTo(s.Coordinator)(ctx, req)
	if err == nil && !resp.Succeeded {
		s.note = ""
		return ErrOvertaken
	}
	return err
}

// recordEnd returns the operation that stores the ended epoch and the intent at keyRevoked, or
// deletes that key if there is neither. The next rebuild learns from the key whether the
// coordinator has lost data; see records.intact.
func (s *Suspension) recordEnd(from *CoordinatorState) *pb.RequestOp {
	ended := max(s.IntactEpoch-1, 0)
	if from != nil && s.IntactEpoch == format.FreezeEpoch(from.Epoch) {
		// Record the clock's own epoch, which has ended even if the freezer dies before it raises a
		// member's epoch.
		ended = from.Epoch
	}
	switch {
	case len(s.Intent) > 0:
		return request.Set(keyRevoked, fmt.Appendf(encodeClaim(ended), "%s%s", intentMark, s.Intent))
	case ended > 0:
		return request.Set(keyRevoked, encodeClaim(ended))
	}
	return deleteRecords(keyRevoked, "")
}

// unchanged returns a compare that holds if a record still has the given value or, if
// exists is false, is still absent.
func unchanged(key string, value []byte, exists bool) *pb.Compare {
	if !exists {
		return absent(key)
	}
	return valueIs(key, value)
}

// onNote runs an operation on the coordinator if the note at keyFrozen still belongs
// to s. It ignores failures.
func (s *Suspension) onNote(ctx context.Context, op *pb.RequestOp) {
	ctx, cancel := context.WithTimeout(ctx, noteTimeout)
	defer cancel()
	_, _ = s.Coordinator.Txn(ctx, &pb.TxnRequest{
		Compare: []*pb.Compare{
			request.ValueAbove([]byte(keyFrozen), []byte(s.note[:len(s.note)-1])),
			request.ValueBelow([]byte(keyFrozen), []byte(s.note+"~")),
		},
		Success: []*pb.RequestOp{op},
	})
}

// KeepAlive makes the other processes wait until Thaw is called or ctx ends, instead of
// for FreezeTimeout. Call it after Begin has succeeded.
func (s *Suspension) KeepAlive(ctx context.Context) {
	ctx, s.stop = context.WithCancel(ctx)
	s.renewing.Go(func() {
		for n := 0; syncutil.Pause(ctx, renewInterval) == nil; n++ {
			s.onNote(ctx, request.Set(keyFrozen, fmt.Appendf(nil, "%s %d", s.note, n)))
		}
	})
}

// Thaw removes the note, which lets the other processes rebuild the clock. It works even
// if ctx has ended. If the request fails, the other processes continue after
// FreezeTimeout.
func (s *Suspension) Thaw(ctx context.Context) {
	if s.stop != nil {
		s.stop()
		s.renewing.Wait()
	}
	if s.note != "" {
		s.onNote(context.WithoutCancel(ctx), deleteRecords(keyFrozen, ""))
	}
}

// Resume makes one attempt to create the clock, or adopts the clock if it exists. Unlike a
// rebuild, it does not wait for the freeze note to be removed. A freezer calls Resume on a Clock
// for the topology that it has just committed, because other processes may be unable to reach all
// members of that topology, and so could not create the clock.
func (c *Clock) Resume(ctx context.Context) error {
	err := c.transition(ctx, c.epoch.Load(), func() error {
		found, err := c.nameIncarnation(ctx)
		if err == nil {
			err = found.check(c.cfg.ClusterID)
		}
		switch {
		case err != nil:
			return err
		case found.epochRaw != nil:
			return c.reconcile(ctx, found, 0)
		}
		return c.rebuildIn(ctx, found)
	})
	if errors.Is(err, errStartOver) {
		return ErrOvertaken
	}
	return err
}
