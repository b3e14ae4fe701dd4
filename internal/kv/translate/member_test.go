package translate_test

import (
	"context"
	"errors"
	"maps"
	"math"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"google.golang.org/protobuf/proto"

	"github.com/metaetcd/metaetcd/internal/format"
	"github.com/metaetcd/metaetcd/internal/keyspace"
	"github.com/metaetcd/metaetcd/internal/kv/translate"
	"github.com/metaetcd/metaetcd/internal/log/mergedlog"
	"github.com/metaetcd/metaetcd/internal/testutil/etcdfake"
)

const slots = 4

// tester is a *testing.T or a *rapid.T.
type tester interface {
	require.TestingT
	Helper()
}

// member is a member cluster with its reserved records.
type member struct {
	t    tester
	kv   pb.KVClient
	ring *keyspace.Ring
}

// newMember creates a member with the given imported pairs.
func newMember(t tester, imported ...*mvccpb.KeyValue) *member {
	server := etcdfake.New(1)
	r, err := keyspace.NewRing([]string{"m"}, slots, keyspace.Policy{})
	require.NoError(t, err)
	m := &member{t: t, kv: server.Client(nil), ring: r}
	m.put(format.KeyClock, format.ClockRecord{Epoch: 1}.Value())
	for _, kv := range imported {
		m.importKV(kv)
	}
	parser := mergedlog.NewParser(0)
	server.Watch(func(rev int64, evs []*mvccpb.Event) {
		requireNoPutAndDelete(t, evs)
		requireParsed(t, parser, rev, evs)
	})
	m.put(format.KeyFence, format.Pair(1, 0))
	m.put(format.KeyLock, nil)
	for s := range slots {
		m.put(string(format.SlotKey(s)), format.Number(0))
	}
	for _, id := range leases[2:] {
		m.put(string(format.LeaseKey(id)), format.LeaseRecord{Grant: 1}.Encode())
	}
	return m
}

// importKV stores a pair from another etcd, preserving its metadata.
func (m *member) importKV(kv *mvccpb.KeyValue) {
	m.t.Helper()
	h := format.Header{Stamp: kv.ModRevision, Create: kv.CreateRevision, VersionBase: kv.Version - 1, Lease: kv.Lease}
	m.put(string(kv.Key), h.Value(kv.Value))
}

// requireNoPutAndDelete checks that a member revision does not both put and
// delete a key.
func requireNoPutAndDelete(t require.TestingT, evs []*mvccpb.Event) {
	fate := map[string]mvccpb.Event_EventType{}
	for _, e := range evs {
		was, again := fate[string(e.Kv.Key)]
		require.False(t, again && was != e.Type, "%q is put and deleted in one revision", e.Kv.Key)
		fate[string(e.Kv.Key)] = e.Type
	}
}

// put writes a record as another process would, and returns the member revision.
func (m *member) put(key string, value []byte) int64 {
	m.t.Helper()
	resp, err := m.kv.Put(context.Background(), &pb.PutRequest{Key: []byte(key), Value: value})
	require.NoError(m.t, err)
	return resp.Header.Revision
}

func (m *member) send(req *pb.TxnRequest) *pb.TxnResponse {
	m.t.Helper()
	resp, err := m.kv.Txn(context.Background(), proto.Clone(req).(*pb.TxnRequest))
	require.NoError(m.t, err)
	return resp
}

func (m *member) get(key, end string) *pb.RangeResponse {
	m.t.Helper()
	resp, err := m.kv.Range(context.Background(), &pb.RangeRequest{Key: []byte(key), RangeEnd: []byte(end)})
	require.NoError(m.t, err)
	return resp
}

func (m *member) state(key string) translate.State {
	m.t.Helper()
	s, err := translate.StateOf(m.get(key, ""))
	require.NoError(m.t, err)
	return s
}

// users returns the keyspace as users see it. It checks that no key has one of
// the member's own leases and that every leased key has an attachment entry.
func (m *member) users() etcd {
	m.t.Helper()
	e := etcd{}
	for _, kv := range m.get(format.FirstUserKey, "\x00").Kvs {
		require.Zero(m.t, kv.Lease, "the member's own lease on %q", kv.Key)
		require.NoError(m.t, format.ToUser(kv))
		e[string(kv.Key)] = kv
		if kv.Lease != 0 {
			require.Contains(m.t, m.attached(kv.Lease), string(kv.Key))
		}
	}
	return e
}

// attached returns the keys in a lease's attachment entries.
func (m *member) attached(lease int64) []string {
	m.t.Helper()
	key, end := format.AttachedRange(lease)
	keys := []string{}
	for _, kv := range m.get(string(key), string(end)).Kvs {
		keys = append(keys, string(format.AttachedTo(kv.Key)))
	}
	return keys
}

// records returns the lease records by ID.
func (m *member) records() map[int64]int64 {
	m.t.Helper()
	key, end := format.LeaseRange()
	rs := map[int64]int64{}
	for _, kv := range m.get(string(key), string(end)).Kvs {
		rs[format.LeaseOf(kv.Key)] = kv.ModRevision
	}
	return rs
}

// marks returns the marks and the slot clocks written at a member revision.
func (m *member) marks(rev int64) (marks map[int64]format.Mark, clocks map[int]int64) {
	m.t.Helper()
	marks, clocks = map[int64]format.Mark{}, map[int]int64{}
	for _, kv := range m.get("\x00", "\x00").Kvs {
		if kv.ModRevision != rev {
			continue
		}
		switch format.KindOf(kv.Key) {
		case format.KindSlot:
			stamp, err := format.ParseNumber(kv.Value)
			require.NoError(m.t, err)
			clocks[format.SlotOf(kv.Key)] = stamp
		case format.KindManifest, format.KindNested:
			entries, err := format.DecodeManifest(kv.Value)
			require.NoError(m.t, err)
			for _, e := range entries {
				require.NotContains(m.t, marks, e.Stamp, "twice in a revision")
				marks[e.Stamp] = e
			}
		}
	}
	return marks, clocks
}

// knownClosed is the closed revision that the tests' requests carry.
const knownClosed = 7

// clock returns the highest stamp in the clock record. It checks that the
// request that raised it also stored the closed revision.
func (m *member) clock() int64 {
	m.t.Helper()
	c, err := format.ParseClock(m.get(format.KeyClock, "").Kvs[0].Value)
	require.NoError(m.t, err)
	if c.Highest > 1 { // not the initial record
		require.EqualValues(m.t, knownClosed, c.Closed)
	}
	return c.Highest
}

// requireParsed checks that the merged log can parse a member revision.
func requireParsed(t require.TestingT, p *mergedlog.Parser, rev int64, evs []*mvccpb.Event) {
	r := mergedlog.MemberRevision{Rev: rev}
	for _, e := range evs {
		r.Events = append(r.Events, proto.Clone(e).(*mvccpb.Event))
	}
	_, _, err := p.Parse(&r)
	require.NoError(t, err)
}

// pair reads a record that holds an epoch and a number.
func (m *member) pair(key string) (epoch, n int64) {
	m.t.Helper()
	epoch, n, err := format.ParsePair(m.get(key, "").Kvs[0].Value)
	require.NoError(m.t, err)
	return epoch, n
}

// view is a writer's snapshot of a member at one member revision.
type view struct {
	rev    int64
	states map[string]translate.State
	user   etcd
	leases map[int64]int64
}

func (m *member) readView() *view {
	m.t.Helper()
	v := &view{states: map[string]translate.State{}, user: m.users(), leases: m.records()}
	for _, key := range alphabet {
		v.states[key] = m.state(key)
	}
	v.rev = m.get("\x00", "").Header.Revision
	return v
}

// evaluate calls Plan.Evaluate and adds the view's lease records.
func (v *view) evaluate(p *translate.Plan) (*translate.Run, error) {
	run, err := p.Evaluate(v)
	run.Records = v.leases
	return run, err
}

func (v *view) state(key []byte) translate.State { return v.states[string(key)] }
func (v *view) Get(key []byte) *mvccpb.KeyValue  { return v.states[string(key)].KV }
func (v *view) Range(r translate.Range) (kvs []*mvccpb.KeyValue) {
	for _, key := range v.user.keys(r.Key, r.End) {
		kvs = append(kvs, v.user[key])
	}
	return kvs
}

// forget returns a copy of v in which key is absent.
func (v *view) forget(key []byte) *view {
	less := &view{rev: v.rev, states: maps.Clone(v.states), user: maps.Clone(v.user), leases: v.leases}
	delete(less.states, string(key))
	delete(less.user, string(key))
	return less
}

// withBlindPut returns a copy of v that lets a blind put of key overwrite other
// writers' puts.
func (v *view) withBlindPut(key []byte) *view {
	more := &view{rev: v.rev, states: maps.Clone(v.states), user: v.user, leases: v.leases}
	s := v.states[string(key)]
	s.MemberMod = 0
	more.states[string(key)] = s
	return more
}

func wrongEpoch(err error) (epoch int64, ok bool) {
	if wrong, ok := errors.AsType[*translate.WrongEpochError](err); ok {
		return wrong.Epoch, true
	}
	return 0, false
}

var infinity = format.Holder{ID: format.TxnID{1}}.Value()

const locked = math.MaxInt64 // how format.ParseNumber reads a locked slot
