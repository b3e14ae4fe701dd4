package clock

import (
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"sync"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/metaetcd/metaetcd/internal/cluster/request"
	"github.com/metaetcd/metaetcd/internal/cluster/wire"
	"github.com/metaetcd/metaetcd/internal/format"
	"github.com/metaetcd/metaetcd/internal/syncutil"
)

// A suspension is the coordinator's side of a freeze that replaces members. It
// needs no clock and no member. No ordinary rebuild can end it, so it leaves an
// intent from which any process can finish it. The intent is a part of the record
// keyRevoked, so the next clock voids it, whichever release creates that.

const (
	// intentMark separates the intent from the epoch in keyRevoked.
	intentMark = "\n"
	// renewInterval is how often a suspension changes its note, which makes the
	// other processes wait for another FreezeTimeout.
	renewInterval = FreezeTimeout / 4
)

// Standing is the state of a coordinator, which may have no clock.
type Standing struct {
	EtcdID  uint64 // etcd's own cluster id
	Cluster uint64 // the meta cluster that it serves, or 0
	Version int64  // that of the clock's topology, or 0 if there is no clock
	Now     int64  // the clock's value; if held, its value when acquired
	Frozen  bool   // a freezer asks the others to wait
	Layout  []byte // see ReadLayout
	Intent  []byte // that of a suspension which no clock has followed, or empty

	found *records
}

// ReadStanding reads the state of a coordinator.
func ReadStanding(ctx context.Context, coordinator pb.KVClient) (Standing, error) {
	ctx, cancel := context.WithTimeout(ctx, rpcTimeout)
	defer cancel()
	resp, err := coordinator.Txn(ctx, &pb.TxnRequest{Success: []*pb.RequestOp{
		request.Range(&pb.RangeRequest{Key: []byte(keyLayout)}),
		request.Range(&pb.RangeRequest{Key: []byte(keyFrozen), CountOnly: true}),
		readRecords,
	}})
	found, err := recordsFrom(resp, wire.WithMember("", err))
	if err != nil {
		return Standing{}, err
	}
	s := Standing{
		EtcdID:  resp.Header.GetClusterId(),
		Cluster: found.cluster(),
		Frozen:  resp.Responses[1].GetResponseRange().GetCount() > 0,
		Intent:  found.intent,
		found:   found,
	}
	for _, kv := range resp.Responses[0].GetResponseRange().GetKvs() {
		s.Layout = kv.Value
	}
	if found.epochRaw != nil {
		s.Version, s.Now = max(found.epoch.Layout, 1), found.clock()
	}
	return s, nil
}

// freezeAbove returns the epoch of a freeze that is above the members' epoch, and
// above all that the coordinator knows. It skips the freeze that would end the
// highest, which a mover may have begun.
func (s Standing) freezeAbove(members int64) int64 {
	ended, _ := s.found.ended()
	return format.FreezeEpoch(format.NextEpoch(max(members, s.found.epoch.Epoch, s.found.claim, ended+1)))
}

// Shown is the highest epoch, and the highest stamp or fence, that members have shown.
type Shown struct{ Epoch, Stamp int64 }

// keepsUpWith reports whether records prove that the coordinator has lost nothing. They
// must have been read after the members. A held clock stands still, and proves nothing.
func (r *records) keepsUpWith(members Shown) bool {
	if r.epochRaw != nil {
		return !r.damaged && !r.ownership.Held && r.epoch.Epoch >= members.Epoch && r.clock() >= members.Stamp
	}
	ended, err := r.ended()
	return err == nil && ended > 0 && members.Epoch <= max(format.FreezeEpoch(ended), r.claim)
}

// AwaitThaw waits until no freezer asks the others to wait. It ends the freeze of
// one that shows no activity for FreezeTimeout.
func (c *Clock) AwaitThaw(ctx context.Context) error { return c.awaitThaw(ctx) }

// Suspension is a freeze whose members the caller raises.
type Suspension struct {
	// Epoch is that of the freeze. It is the caller's alone once the caller has
	// raised each member to it from the epoch that it had read before Suspend.
	Epoch int64

	c        *Clock
	note     string // the beginning of the note
	stop     context.CancelFunc
	renewing sync.WaitGroup
}

// Suspend ends any clock and any rebuild, and records an intent. It fails with
// ErrOvertaken if the coordinator is frozen, or has changed since s was read.
// margin is how many more freezes to skip. The caller must call Thaw on the result.
func (c *Clock) Suspend(
	ctx context.Context, s Standing, members Shown, margin int64, intent []byte,
) (*Suspension, error) {
	now, err := c.readRecords(ctx)
	if err != nil {
		return nil, err
	}
	f := &Suspension{Epoch: s.freezeAbove(members.Epoch) + 2*margin, c: c, note: rand.Text()}
	var ended int64 // 0 makes the next rebuild call Config.Restore
	if now.keepsUpWith(members) {
		ended = f.Epoch - 1
	}
	record := fmt.Appendf(encodeClaim(ended), "%s%s", intentMark, intent)
	// The incarnation tells processes that start which meta cluster this is.
	incarnation := incarnationRecord{Nonce: rand.Text(), Cluster: c.cfg.ClusterID}.encode()
	resp, err := c.exchange(ctx, &pb.TxnRequest{
		Compare: []*pb.Compare{
			absent(keyFrozen),
			unchanged(keyEpoch, s.found.epochRaw, s.found.epochRaw != nil),
			unchanged(keyRevoked, s.found.revokedRaw, s.found.revoked),
		},
		Success: []*pb.RequestOp{
			// etcd rejects a transaction that puts a key within a range that it deletes.
			deleteRecords(clockPrefix, keyRevoked),
			put(keyRevoked, record),
			deleteRecords(keyRevoked+"\x00", keyIncarnation),
			put(keyIncarnation, incarnation),
			deleteRecords(keyIncarnation+"\x00", clockEnd),
			put(keyFrozen, []byte(f.note)),
		},
	})
	if err == nil && !resp.Succeeded {
		return nil, ErrOvertaken
	}
	ctx, f.stop = context.WithCancel(ctx)
	if err != nil {
		f.Thaw(ctx)
		return nil, err
	}
	f.renewing.Go(func() { f.renew(ctx) })
	return f, nil
}

// unchanged holds while a record has a value or, unless it exists, stays absent.
func unchanged(key string, value []byte, exists bool) *pb.Compare {
	if !exists {
		return absent(key)
	}
	return valueIs(key, value)
}

// ownsNote holds while the note is that of f.
func (f *Suspension) ownsNote() []*pb.Compare {
	return []*pb.Compare{
		request.ValueAbove([]byte(keyFrozen), []byte(f.note[:len(f.note)-1])),
		request.ValueBelow([]byte(keyFrozen), []byte(f.note+"~")),
	}
}

// renew changes the note until ctx ends. A process that overtook a slow suspension
// could only begin the same work again.
func (f *Suspension) renew(ctx context.Context) {
	for n := 0; syncutil.Pause(ctx, renewInterval) == nil; n++ {
		sending, cancel := context.WithTimeout(ctx, time.Second)
		_, _ = f.c.exchange(sending, &pb.TxnRequest{
			Compare: f.ownsNote(),
			Success: []*pb.RequestOp{put(keyFrozen, fmt.Appendf(nil, "%s %d", f.note, n))},
		})
		cancel()
	}
}

// Thaw lets the other processes go on, even if ctx has ended. If it fails, they do
// so after FreezeTimeout.
func (f *Suspension) Thaw(ctx context.Context) {
	f.stop()
	f.renewing.Wait()
	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), releaseTimeout)
	defer cancel()
	_, _ = f.c.exchange(ctx, &pb.TxnRequest{
		Compare: f.ownsNote(),
		Success: []*pb.RequestOp{deleteRecords(keyFrozen, "")},
	})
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
