package topology_test

import (
	"bytes"
	"context"
	"fmt"
	"regexp"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"
	"pgregory.net/rapid"

	"github.com/metaetcd/metaetcd/internal/cluster/topology"
	"github.com/metaetcd/metaetcd/internal/format"
	"github.com/metaetcd/metaetcd/internal/keyspace"
	"github.com/metaetcd/metaetcd/internal/testutil/etcdfake"
)

var formatField = regexp.MustCompile(`"format":\d+`)

// setFormat changes the format version of a record on the given members. The
// formats differ in nothing else while there are no keys.
func (w *etcdSet) setFormat(t *testing.T, key string, version int, members ...string) {
	for _, name := range members {
		etcdfake.Seed(t, w.etcds[name], key, formatField.ReplaceAll(w.etcds[name].Get(key), fmt.Appendf(nil, `"format":%d`, version)))
	}
}

// movedKey returns a key that formats 2 and 3 place on different members, and
// those members.
func movedKey(t *testing.T, info topology.Info) (key, format2Member, named string) {
	r, err := keyspace.NewRing(info.Names, info.Slots, keyspace.Policy{Segments: 1})
	require.NoError(t, err)
	old, err := keyspace.NewRing(info.Names, info.Slots, keyspace.Policy{Segments: 1, SeparatePrefixKey: true})
	require.NoError(t, err)
	for i := 0; ; i++ {
		key = fmt.Sprintf("k%d", i)
		if a, n := old.MemberOf([]byte(key)), r.MemberOf([]byte(key)); a != n {
			return key, info.Names[a], info.Names[n]
		}
	}
}

// A meta cluster keeps the format that it was created with, whichever process
// completes or opens it, and places keys by that format.
func TestTheFormatIsKept(t *testing.T) {
	for _, version := range []int{2, 3} {
		synctest.Test(t, func(t *testing.T) {
			w, spec := newEtcdSet("a", "b", "c"), topology.Spec{Slots: 60, Policy: keyspace.Policy{Segments: 1}}
			ms := w.members(nil, "a", "b", "c")
			open := func() (topology.Info, error) {
				info, err := w.open(t.Context(), ms, spec)
				if err == nil {
					require.Equal(t, keyspace.Policy{Segments: 1, Separator: '/', SeparatePrefixKey: version == 2}, info.Policy)
				}
				return info, err
			}
			created, err := w.open(t.Context(), ms, spec)
			require.NoError(t, err)
			w.setFormat(t, format.KeyTopology, version, "a")
			for _, name := range []string{"b", "c"} { // as if creation had stopped after a
				_, err := w.etcds[name].Client(nil).DeleteRange(t.Context(), &pb.DeleteRangeRequest{Key: []byte(format.KeyTopology)})
				require.NoError(t, err)
			}
			info, err := open()
			require.NoError(t, err)
			require.True(t, info.Fresh)
			for _, name := range info.Names {
				topo, err := format.ParseTopology(w.etcds[name].Get(format.KeyTopology))
				require.NoError(t, err)
				require.Equal(t, version, topo.Format)
				require.Equal(t, created.ClusterID, topo.ClusterID)
			}

			key, home, foreign := movedKey(t, info)
			if version == 3 {
				home, foreign = foreign, home
			}
			value := format.Header{Stamp: 5, Create: 5}.Value(nil)
			etcdfake.Seed(t, w.etcds[home], key, value)
			w.startClock(t, info, ms)
			_, err = open()
			require.NoError(t, err)
			w.coordinator.Wipe()
			_, err = open()
			require.NoError(t, err, "without its coordinator's data")
			w.startClock(t, info, ms)
			w.etcds["a"].SetDown(true)
			spec.AllowMissing = true
			info, err = open()
			require.NoError(t, err)
			require.Equal(t, []int{0}, info.Missing)
			w.etcds["a"].SetDown(false)

			etcdfake.Seed(t, w.etcds[foreign], key, value)
			info, err = open()
			require.NoError(t, err)
			require.Len(t, info.Foreign, 1)
			spec.AllowMissing = false
			_, err = open()
			require.ErrorIs(t, err, topology.ErrNotEmpty)
		})
	}
}

// An import resumes in its original format, because some keys are already
// placed.
func TestAnImportKeepsItsFormat(t *testing.T) {
	for _, version := range []int{2, 3} {
		w, spec := newEtcdSet("a", "b", "c"), topology.Spec{Slots: 60, Policy: keyspace.Policy{Segments: 1}}
		ms := w.members(nil, "a", "b", "c")
		_, err := topology.BeginImport(t.Context(), w.coordinator.Client(nil), ms, spec, "old")
		require.NoError(t, err)
		w.setFormat(t, format.KeyImport, version, "a", "b", "c")
		f, err := topology.BeginImport(t.Context(), w.coordinator.Client(nil), ms, spec, "old")
		require.NoError(t, err)
		require.True(t, f.Begun)
		key, format2Member, named := movedKey(t, f.Info)
		require.Equal(t, map[int]string{2: format2Member, 3: named}[version], f.Names[f.Ring.MemberOf([]byte(key))])
		require.True(t, importKey(t, w, f, key, 70))
		require.NoError(t, f.Complete(t.Context(), 71))
		info, err := w.open(t.Context(), ms, spec)
		require.NoError(t, err)
		require.Equal(t, f.Info, info)
		require.Equal(t, version == 2, info.Policy.SeparatePrefixKey)
	}
}

// Several processes create a meta cluster concurrently. One runs the previous
// release, which writes format 2 and rejects format 3. Whichever is first, all
// members get the same format, and every process that opens the meta cluster
// places keys by it.
func TestCreatorsOfTwoVersionsAgree(t *testing.T) {
	formatsSeen := map[int]bool{}
	rapid.Check(t, func(rt *rapid.T) {
		delays := rapid.SliceOfN(rapid.IntRange(0, 50), 16, 64).Draw(rt, "delays")
		synctest.Test(t, func(t *testing.T) {
			w, spec := newEtcdSet("a", "b", "c"), topology.Spec{Slots: 60, Policy: keyspace.Policy{Segments: 1}}
			var turn atomic.Int64
			late := func(_ context.Context, _ proto.Message, do func() (proto.Message, error)) (proto.Message, error) {
				time.Sleep(time.Duration(delays[int(turn.Add(1))%len(delays)]) * time.Millisecond)
				return do()
			}
			before := func(ctx context.Context, req proto.Message, do func() (proto.Message, error)) (proto.Message, error) {
				if txn, ok := req.(*pb.TxnRequest); ok && string(txn.Success[0].GetRequestPut().GetKey()) == format.KeyTopology {
					txn.Success[0].GetRequestPut().Value = formatField.ReplaceAll(txn.Success[0].GetRequestPut().Value, []byte(`"format":2`))
				}
				resp, err := late(ctx, req, do)
				if seen, _ := proto.Marshal(resp); bytes.Contains(seen, []byte(`"format":3`)) {
					return nil, status.Error(codes.InvalidArgument, "unknown format")
				}
				return resp, err
			}
			type opened struct {
				info topology.Info
				err  error
			}
			old, others := make(chan opened, 1), make(chan opened, 2)
			open := func(via etcdfake.Interceptor, to chan<- opened) {
				info, err := w.open(t.Context(), w.members(via, "a", "b", "c"), spec)
				to <- opened{info, err}
			}
			go open(before, old)
			go open(late, others)
			go open(late, others)
			first, second, o := <-others, <-others, <-old
			require.NoError(t, first.err)
			require.NoError(t, second.err)
			version := 3
			if first.info.Policy.SeparatePrefixKey {
				version = 2
			}
			formatsSeen[version] = true
			require.Equal(t, first.info.Policy, second.info.Policy)
			require.Equal(t, version == 2, o.err == nil, "%v", o.err)
			for name, e := range w.etcds {
				topo, err := format.ParseTopology(e.Get(format.KeyTopology))
				require.NoError(t, err)
				require.Equal(t, version, topo.Format, name)
			}
		})
	})
	require.Len(t, formatsSeen, 2, "each version was first at times")
}
