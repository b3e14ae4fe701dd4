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

// A suspension is the coordinator's side of a freeze. It needs no clock and no member,
// and is safe at any time, because a coordinator may always lose its clock.
//
// No ordinary rebuild can end a freeze that gives up members, so that leaves an intent
// from which any process can finish it. The intent is a part of the record keyRevoked,
// so the next clock voids it, whichever release creates that.

const (
	// intentMark separates the intent from the epoch in keyRevoked.
	intentMark = "\n"
	// renewInterval is how often KeepAlive changes the note, which makes the other
	// processes wait for another FreezeTimeout.
	renewInterval = FreezeTimeout / 4
	// noteTimeout limits a request that renews or removes the note.
	noteTimeout = time.Second

	// DistrustWait is how long after a freeze has begun some process may still trust
	// its coordinator. It allows for clocks whose rates differ by a tenth.
	DistrustWait = trustPeriod * 11 / 10
)

// Standing is the state of a coordinator, which may have no clock.
type Standing struct {
	EtcdID  uint64 // etcd's own cluster id
	Cluster uint64 // the meta cluster that it serves, or 0
	Version int64  // the version of the clock's topology, or 0 if there is no clock
	Epoch   int64  // the clock's, or 0
	Now     int64  // the clock's value; if held, its value when acquired
	Frozen  bool   // a freezer asks the others to wait
	Layout  []byte // see ReadLayout
	Intent  []byte // the intent of a suspension that no clock has followed, or empty

	found *records
}

// ReadStanding reads the state of a coordinator.
func ReadStanding(ctx context.Context, coordinator pb.KVClient) (Standing, error) {
	ctx, cancel := context.WithTimeout(ctx, rpcTimeout)
	defer cancel()
	resp, err := coordinator.Txn(ctx, &pb.TxnRequest{Success: []*pb.RequestOp{request.Get(keyLayout), request.Get(keyFrozen), readRecords}})
	found, err := recordsFrom(resp, wire.WithMember("", err))
	if err != nil {
		return Standing{}, err
	}
	s := Standing{
		EtcdID:  resp.Header.GetClusterId(),
		Cluster: found.cluster(),
		Layout:  request.Found(resp.Responses[0]).GetValue(),
		Frozen:  request.Found(resp.Responses[1]) != nil,
		Intent:  found.intent,
		found:   found,
	}
	if found.epochRaw != nil {
		s.Version, s.Epoch, s.Now = max(found.epoch.Layout, 1), found.epoch.Epoch, found.clock()
	}
	return s, nil
}

// FreezeEpoch returns the epoch of a freeze that suspends s, given the highest epoch
// of a member. If the clock is not behind the members, the result is the epoch after
// the clock's. Otherwise FreezeEpoch skips that epoch, because the freezer that
// has deleted the clock may be using it.
func (s Standing) FreezeEpoch(members int64) int64 {
	if s.Epoch > 0 && s.Epoch >= members {
		return format.FreezeEpoch(s.Epoch)
	}
	ended, _ := s.found.ended()
	return format.FreezeEpoch(format.NextEpoch(max(members, s.found.claim, ended+1)))
}

// Shown is the highest epoch, and the highest stamp or fence, that members have shown.
type Shown struct{ Epoch, Stamp int64 }

// KeepsUpWith reports whether the coordinator has lost nothing, as far as its records
// show. s must have been read after the members. A held clock stands still, so only its
// epoch counts, as when a hold is revoked.
func (s Standing) KeepsUpWith(members Shown) bool {
	r := s.found
	if r.epochRaw != nil {
		return !r.damaged && s.Epoch >= members.Epoch && (r.ownership.Held || s.Now >= members.Stamp)
	}
	ended, err := r.ended()
	return err == nil && ended > 0 && members.Epoch <= max(format.FreezeEpoch(ended), r.claim)
}

// CheckVacant returns a *ForeignCoordinatorError unless an etcd is empty, except for
// what a suspension of the meta cluster has left there. Those leftovers may include
// an intent only if intended is set.
func CheckVacant(ctx context.Context, etcd pb.KVClient, cluster uint64, intended bool) error {
	if _, err := Inspect(ctx, etcd, cluster); err != nil {
		return err
	}
	ctx, cancel := context.WithTimeout(ctx, rpcTimeout)
	defer cancel()
	resp, err := etcd.Range(ctx, &pb.RangeRequest{Key: []byte{0}, RangeEnd: []byte{0}, KeysOnly: true, Limit: 4})
	for _, kv := range resp.GetKvs() {
		if key := string(kv.Key); key != keyIncarnation && key != keyFrozen && (!intended || key != keyRevoked) {
			return &ForeignCoordinatorError{Key: kv.Key}
		}
	}
	return wire.WithMember("", err)
}

// Suspension ends a coordinator's clock and any rebuild, and leaves a note that asks
// the other processes to wait. It is not safe for concurrent use.
type Suspension struct {
	Coordinator pb.KVClient
	ClusterID   uint64 // the meta cluster's id
	// Intact is the epoch of the freeze if the coordinator has lost nothing. If it is 0,
	// the next rebuild calls Config.Restore.
	Intact int64
	Intent []byte // may be nil

	note     string // the beginning of the note; empty unless there may be one
	stop     context.CancelFunc
	renewing sync.WaitGroup
}

// Begin begins the suspension. Unless from is nil, it fails with ErrOvertaken if the
// coordinator is frozen, or has changed since from was read. The caller must call Thaw
// afterwards, also after an error.
func (s *Suspension) Begin(ctx context.Context, from *Standing) error {
	s.note = rand.Text()
	// A new incarnation fails every rebuild that has begun. It also tells processes that
	// start which meta cluster this is.
	incarnation := incarnationRecord{Nonce: rand.Text(), Cluster: s.ClusterID}.encode()
	req := &pb.TxnRequest{Success: []*pb.RequestOp{
		// etcd rejects a transaction that puts a key within a range that it deletes.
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

// recordEnd returns the operation that writes keyRevoked; see records.intact.
func (s *Suspension) recordEnd(from *Standing) *pb.RequestOp {
	ended := max(s.Intact-1, 0)
	if from != nil && s.Intact == format.FreezeEpoch(from.Epoch) {
		ended = from.Epoch // The epoch has ended even if the freezer dies before it raises a member.
	}
	switch {
	case len(s.Intent) > 0:
		return request.Set(keyRevoked, fmt.Appendf(encodeClaim(ended), "%s%s", intentMark, s.Intent))
	case ended > 0:
		return request.Set(keyRevoked, encodeClaim(ended))
	}
	return deleteRecords(keyRevoked, "")
}

// unchanged holds while a record has a value or, unless it exists, stays absent.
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

// Thaw lets the other processes go on, even if ctx has ended. If it fails, they do so
// after FreezeTimeout.
func (s *Suspension) Thaw(ctx context.Context) {
	if s.stop != nil {
		s.stop()
		s.renewing.Wait()
	}
	if s.note != "" {
		s.onNote(context.WithoutCancel(ctx), deleteRecords(keyFrozen, ""))
	}
}

// Resume makes one attempt to create the clock unless there is one, without waiting
// for a thaw. A freezer calls it for the version that it has committed, because
// other processes may be unable to reach all of its members.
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
