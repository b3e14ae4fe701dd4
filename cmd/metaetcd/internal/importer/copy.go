package importer

import (
	"bytes"
	"context"
	"iter"

	"go.etcd.io/etcd/api/v3/mvccpb"
	"google.golang.org/protobuf/proto"
)

// differences yields the changes that make the members match the sources at
// a position. It skips keys that already match, so an interrupted import resumes
// where it stopped.
func (j *job) differences(ctx context.Context, at position) iter.Seq2[change, error] {
	return func(yield func(change, error) bool) {
		theirs := make([]*cursor, len(j.target.members))
		for i := range theirs {
			theirs[i] = &cursor{}
			if j.filling.Begun {
				c, stop := newCursor(j.target.pairs(ctx, i))
				defer stop()
				theirs[i] = c
			}
		}
		// surplus deletes a member's keys that the source lacks, up to the key
		// below, or to the end if below is nil.
		surplus := func(c *cursor, below []byte) bool {
			for ; c.err == nil && c.kv != nil && (below == nil || bytes.Compare(c.kv.Key, below) < 0); c.next() {
				if !yield(change{key: c.kv.Key, exists: true, lease: c.kv.Lease}, nil) {
					return false
				}
			}
			return c.err == nil || yield(change{}, c.err)
		}
		for kv, err := range j.sources.pairs(ctx, at) {
			if err != nil {
				yield(change{}, err)
				return
			}
			j.progress.Add(1)
			c := theirs[j.filling.Ring.MemberOf(kv.Key)]
			if !surplus(c, kv.Key) {
				return
			}
			todo := change{key: kv.Key, now: kv}
			if c.kv != nil && bytes.Equal(c.kv.Key, kv.Key) {
				same := proto.Equal(c.kv, kv)
				todo.exists, todo.lease = true, c.kv.Lease
				if c.next(); same {
					continue
				}
			}
			if !yield(todo, nil) {
				return
			}
		}
		for _, c := range theirs {
			if !surplus(c, nil) {
				return
			}
		}
	}
}

// cursor iterates over key-value pairs. kv is nil at the end.
type cursor struct {
	kv   *mvccpb.KeyValue
	err  error
	pull func() (*mvccpb.KeyValue, error, bool)
}

func newCursor(pairs iter.Seq2[*mvccpb.KeyValue, error]) (c *cursor, stop func()) {
	c = &cursor{}
	c.pull, stop = iter.Pull2(pairs)
	c.next()
	return c, stop
}

func (c *cursor) next() {
	if c.kv, c.err, _ = c.pull(); c.err != nil {
		c.kv = nil
	}
}
