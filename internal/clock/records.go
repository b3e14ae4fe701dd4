package clock

import (
	"bytes"
	"encoding/json"
	"fmt"
	"math/bits"
	"strconv"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"

	"github.com/metaetcd/metaetcd/internal/cluster/request"
	"github.com/metaetcd/metaetcd/internal/format"
)

// All of metaetcd's keys on the coordinator are in [Prefix, prefixEnd). The
// clock's own records are in [clockPrefix, clockEnd) and are deleted together.
const (
	Prefix    = "\x00metaetcd/"
	prefixEnd = "\x00metaetcd0"

	clockPrefix = Prefix + "clock/"
	clockEnd    = Prefix + "clock0"

	keyIncarnation = clockPrefix + "incarnation"
	keyClaim       = clockPrefix + "claim"
	keyEpoch       = clockPrefix + "epoch"
	keyOwnership   = clockPrefix + "hand"
	// keyRevoked names the epoch whose hold was revoked, until the next clock
	// exists.
	keyRevoked = clockPrefix + "ended"
	// keyWanted holds the nonce of a hold whose end a process has requested.
	keyWanted = clockPrefix + "wanted"

	digitPrefix = clockPrefix + "w_"
	digitEnd    = clockPrefix + "w`"
)

// digits is the number of keys whose versions make up the clock.
const digits = 12

// MaxTake is the most stamps that one transaction can allocate, and so the
// limit for one Take.
const MaxTake = 1<<digits - 1

// digitKeys[i] is the key of the digit with weight 2^i. The keys sort by i.
var digitKeys = func() (keys [digits][]byte) {
	for i := range keys {
		keys[i] = fmt.Appendf(nil, "%s%02d", digitPrefix, i)
	}
	return keys
}()

// incarnationRecord identifies one copy of the coordinator's data. A wiped
// coordinator gets a new nonce.
type incarnationRecord struct {
	Nonce   string `json:"nonce"`
	Cluster uint64 `json:"cluster,string"` // the meta cluster's id
}

// epochRecord stores where an epoch's clock began. It does not change during
// the epoch.
type epochRecord struct {
	Epoch   int64  `json:"epoch"`
	Base    int64  `json:"base"`
	Nonce   string `json:"nonce"`
	Cluster uint64 `json:"cluster,string"`
}

// ownershipRecord says whether a process holds the clock. A shared clock's
// value is the epoch's Base, plus Ahead, plus the digits. A holder counts on
// from there in memory, and no process allocates on the coordinator. Every
// allocation compares the record's bytes, and each change of ownership has a
// new nonce.
type ownershipRecord struct {
	Nonce string `json:"nonce"`
	Ahead int64  `json:"ahead"` // stamps counted in memory
	Held  bool   `json:"held"`
}

func (r ownershipRecord) encode() []byte { return mustMarshal(r) }

func (r incarnationRecord) encode() []byte { return mustMarshal(r) }

func (r epochRecord) encode() []byte { return mustMarshal(r) }

// mustMarshal cannot fail, because the records hold only numbers, strings and
// booleans.
func mustMarshal(v any) []byte {
	b, err := json.Marshal(v)
	if err != nil {
		panic(err)
	}
	return b
}

func encodeClaim(epoch int64) []byte { return strconv.AppendInt(nil, epoch, 10) }

// records is the clock's state on the coordinator. Missing records have zero
// values.
type records struct {
	incarnation       incarnationRecord
	incarnationRaw    []byte
	claim             int64
	claimRaw          []byte
	epoch             epochRecord
	epochRaw          []byte
	ownership         ownershipRecord
	ownershipRaw      []byte
	ownershipRevision int64 // rises with every heartbeat of a holder
	wanted            string
	revoked           bool
	revokedRaw        []byte
	sum               int64 // weighted sum of the digits
	damaged           bool  // the epoch exists, but a digit or the ownership record does not
}

// clock returns the clock's value. During a hold, it is the value at which the
// clock was acquired.
func (r *records) clock() int64 { return r.epoch.Base + r.ownership.Ahead + r.sum }

// intact reports whether the coordinator still has all data of the epoch
// before claim, and lacks a clock only because a hold was revoked. A wipe
// removes the record of the revocation, and in a restored snapshot that record
// names an older epoch. Earlier releases leave the record's value empty.
func (r *records) intact(claim int64) bool {
	return r.revoked && (len(r.revokedRaw) == 0 || bytes.Equal(r.revokedRaw, encodeClaim(claim-1)))
}

// cluster returns the meta cluster that owns the records, or 0 if there are
// none.
func (r *records) cluster() uint64 {
	if r.epochRaw != nil {
		return r.epoch.Cluster
	}
	return r.incarnation.Cluster
}

// check rejects records that belong to another meta cluster.
func (r *records) check(mine uint64) error {
	if (r.epochRaw != nil || r.incarnationRaw != nil) && r.cluster() != mine {
		return &ForeignCoordinatorError{Cluster: r.cluster()}
	}
	return nil
}

func parseRecords(kvs []*mvccpb.KeyValue) (*records, error) {
	r, digitKVs := &records{}, []*mvccpb.KeyValue(nil)
	for _, kv := range kvs {
		var err error
		switch string(kv.Key) {
		case keyIncarnation:
			r.incarnationRaw, err = kv.Value, json.Unmarshal(kv.Value, &r.incarnation)
		case keyEpoch:
			r.epochRaw, err = kv.Value, json.Unmarshal(kv.Value, &r.epoch)
		case keyOwnership:
			r.ownershipRaw, err = kv.Value, json.Unmarshal(kv.Value, &r.ownership)
			r.ownershipRevision = kv.ModRevision
		case keyRevoked:
			r.revoked, r.revokedRaw = true, kv.Value
		case keyWanted:
			r.wanted = string(kv.Value)
		case keyClaim:
			r.claimRaw = kv.Value
			r.claim, err = strconv.ParseInt(string(kv.Value), 10, 64)
		default:
			digitKVs = append(digitKVs, kv)
		}
		if err != nil {
			return nil, fmt.Errorf("%w: coordinator's %q: %w", format.ErrMalformed, kv.Key, err)
		}
	}
	sum, ok := sumDigits(digitKVs)
	r.sum, r.damaged = sum, r.epochRaw != nil && (!ok || r.ownershipRaw == nil)
	return r, nil
}

// sumDigits returns the weighted sum of the digits. ok is false if any is
// missing.
func sumDigits(kvs []*mvccpb.KeyValue) (sum int64, ok bool) {
	if len(kvs) != digits {
		return 0, false
	}
	for i, kv := range kvs {
		sum += (kv.Version - 1) << i
	}
	return sum, true
}

// appendDigitPuts appends the puts that add k to the clock.
func appendDigitPuts(ops []*pb.RequestOp, k int64) []*pb.RequestOp {
	for rest := uint64(k); rest != 0; rest &= rest - 1 {
		ops = append(ops, digitPuts[bits.TrailingZeros64(rest)])
	}
	return ops
}

// digitPuts raise the digits' versions without changing their values. All
// requests share them.
var digitPuts = func() (ops [digits]*pb.RequestOp) {
	for i := range ops {
		ops[i] = request.Put(&pb.PutRequest{Key: digitKeys[i], IgnoreValue: true})
	}
	return ops
}()
