package snapshot

import (
	"context"
	"encoding/binary"
	"io"
	"iter"

	"go.etcd.io/etcd/api/v3/mvccpb"
	"google.golang.org/protobuf/proto"
)

// Changes works out which keys a series of puts and deletes leaves. It keeps
// them on disk.
type Changes struct {
	keys     *capture
	sequence uint64
}

// NewChanges begins with no keys. dir is for temporary files.
func NewChanges(dir string) *Changes {
	return &Changes{keys: &capture{records: sorter{dir: dir, budget: sorterBudget}}}
}

// Capture reads all keys at one revision, as Take does. The result is only for
// reading.
func Capture(ctx context.Context, from Cluster, dir string) (_ *Changes, revision int64, err error) {
	keys, err := newCapture(ctx, from, dir, io.Discard)
	if err != nil {
		return nil, 0, err
	}
	return &Changes{keys: keys}, keys.revision, nil
}

// Put adds or replaces a key.
func (c *Changes) Put(kv *mvccpb.KeyValue) error {
	c.sequence++
	return c.keys.add(kv.Key, c.sequence, kv)
}

// Delete removes a key.
func (c *Changes) Delete(key []byte) error {
	c.sequence++
	return c.keys.add(key, c.sequence, nil)
}

// Pairs yields the keys in order. Only Close may be called afterwards.
func (c *Changes) Pairs(ctx context.Context) iter.Seq2[*mvccpb.KeyValue, error] {
	return c.keys.pairs(ctx)
}

// Close removes the temporary files.
func (c *Changes) Close() { c.keys.close() }

// ByCreation calls visit with each pair, in the order of their create revisions.
// It sorts them in dir.
func ByCreation(pairs iter.Seq2[*mvccpb.KeyValue, error], dir string, visit func(*mvccpb.KeyValue) error) error {
	s := sorter{dir: dir, budget: sorterBudget}
	defer s.close()
	for kv, err := range pairs {
		if err != nil {
			return err
		}
		stored, err := proto.Marshal(kv)
		if err != nil {
			return err
		}
		if err := s.add(append(binary.BigEndian.AppendUint64(nil, uint64(kv.CreateRevision)), kv.Key...), stored); err != nil {
			return err
		}
	}
	return s.each(func(_, stored []byte) error {
		kv := &mvccpb.KeyValue{}
		if err := proto.Unmarshal(stored, kv); err != nil {
			return err
		}
		return visit(kv)
	})
}
