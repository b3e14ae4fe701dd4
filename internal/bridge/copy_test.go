package bridge

import (
	"bytes"
	"context"
	"testing"
	"testing/synctest"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"google.golang.org/protobuf/proto"
)

func TestCallerAndServerShareNoBytes(t *testing.T) {
	var received *pb.RangeRequest
	stored := &mvccpb.KeyValue{Value: []byte("secret")}
	kv := KVClient(&fakeKV{rng: func(_ context.Context, r *pb.RangeRequest) (*pb.RangeResponse, error) {
		received = r
		return &pb.RangeResponse{Kvs: []*mvccpb.KeyValue{stored}}, nil
	}})
	key := []byte("key")
	resp, err := kv.Range(t.Context(), &pb.RangeRequest{Key: key})
	require.NoError(t, err)
	clear(key)
	clear(resp.Kvs[0].Value)
	require.Equal(t, "key", string(received.Key))
	require.Equal(t, "secret", string(stored.Value))
}

// The test changes the server's bytes while nobody reads. Only the events that were copied
// before that still have the old value.
func TestAnUnreadWatchCopiesOnlyItsNextEvents(t *testing.T) {
	runScript(t, func(t *testing.T, s *scriptedService) {
		const revisions, eventsPerRevision = 100, 3
		shared := bytes.Repeat([]byte{'a'}, maxCopiedBytes/2)
		w := s.watch(t.Context(), "key")
		backlog := at(w.id, revisions+5)
		for i := range int64(revisions * eventsPerRevision) {
			backlog.Events = append(backlog.Events, &mvccpb.Event{Kv: &mvccpb.KeyValue{ModRevision: 1 + i/eventsPerRevision, Value: shared}})
		}
		w.send(backlog)
		shared[0] = 'b'

		copiedEarly := 0
		for rev := int64(1); rev <= revisions; rev++ {
			resp := <-w.out()
			require.Len(t, resp.Events, eventsPerRevision, "a revision must stay whole")
			require.Equal(t, rev, resp.Events[0].Kv.ModRevision)
			if rev < revisions {
				require.Equal(t, rev, resp.Header.Revision, "it must be safe to resume from the header")
			}
			if resp.Events[0].Kv.Value[0] == 'a' {
				copiedEarly++
			}
			clear(resp.Events[0].Kv.Value)
		}
		synctest.Wait()
		require.Equal(t, 2, copiedEarly)
		require.NotContains(t, shared, byte(0))
	})
}

func TestCopyEvent(t *testing.T) {
	newPair := func(value string, rev int64) *mvccpb.KeyValue {
		return &mvccpb.KeyValue{Key: []byte("key"), Value: []byte(value), CreateRevision: 2, ModRevision: rev, Version: 3, Lease: 4}
	}
	newEvent := func() *mvccpb.Event {
		return &mvccpb.Event{Type: mvccpb.Event_DELETE, Kv: newPair("new", 6), PrevKv: newPair("old", 5)}
	}
	shared := newEvent()
	for _, m := range []proto.Message{shared, shared.Kv} {
		fields := m.ProtoReflect().Descriptor().Fields()
		for i := range fields.Len() {
			require.True(t, m.ProtoReflect().Has(fields.Get(i)), "copyEvent must know the field %s", fields.Get(i).FullName())
		}
	}

	own := copyEvent(shared)
	for _, kv := range []*mvccpb.KeyValue{own.Kv, own.PrevKv} {
		_ = append(kv.Key, 0) // as a caller that computes the next key
	}
	require.True(t, proto.Equal(shared, own), "got %v", own)
	for _, kv := range []*mvccpb.KeyValue{own.Kv, own.PrevKv} {
		clear(kv.Key)
		clear(kv.Value)
		kv.Reset()
	}
	require.True(t, proto.Equal(newEvent(), shared), "got %v", shared)

	empty := copyEvent(&mvccpb.Event{Kv: newPair("", 6)})
	require.Nil(t, empty.Kv.Value)
	require.Nil(t, empty.PrevKv)
}
