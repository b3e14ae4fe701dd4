package importer

import (
	"bytes"
	"context"
	"iter"

	"go.etcd.io/etcd/api/v3/mvccpb"
	"google.golang.org/protobuf/proto"

	"github.com/metaetcd/metaetcd/cmd/metaetcd/internal/cli"
)

// sortedPairs yields pairs in key order. An error is the last thing that it yields.
type sortedPairs = iter.Seq2[*mvccpb.KeyValue, error]

// counted reports each pair to progress.
func counted(pairs sortedPairs, progress *cli.Progress) sortedPairs {
	return func(yield func(*mvccpb.KeyValue, error) bool) {
		for kv, err := range pairs {
			if err == nil {
				progress.Add(1)
			}
			if !yield(kv, err) {
				return
			}
		}
	}
}

// creations yields the changes that put pairs on members without any keys.
func creations(pairs sortedPairs) iter.Seq2[change, error] {
	return func(yield func(change, error) bool) {
		for kv, err := range pairs {
			if !yield(change{key: kv.GetKey(), now: kv}, err) {
				return
			}
		}
	}
}

// differences yields the changes that leave the members with exactly the wanted
// pairs. It skips keys that already match, so an interrupted import resumes where
// it stopped.
func (t *target) differences(ctx context.Context, wanted sortedPairs) iter.Seq2[change, error] {
	return func(yield func(change, error) bool) {
		theirs := make([]*cursor, len(t.members))
		for i, m := range t.members {
			theirs[i] = &cursor{}
			if m != nil {
				c, stop := newCursor(t.pairs(ctx, i))
				defer stop()
				theirs[i] = c
			}
		}
		// surplus deletes a member's keys that are not wanted, up to the key
		// below, or to the end if below is nil.
		surplus := func(c *cursor, below []byte) bool {
			for ; c.err == nil && c.kv != nil && (below == nil || bytes.Compare(c.kv.Key, below) < 0); c.next() {
				if !yield(change{key: c.kv.Key, exists: true, lease: c.kv.Lease}, nil) {
					return false
				}
			}
			return c.err == nil || yield(change{}, c.err)
		}
		for kv, err := range wanted {
			if err != nil {
				yield(change{}, err)
				return
			}
			c := theirs[t.ring.MemberOf(kv.Key)]
			if !surplus(c, kv.Key) {
				return
			}
			todo := change{key: kv.Key, now: kv}
			if c.kv != nil && bytes.Equal(c.kv.Key, kv.Key) {
				same := proto.Equal(c.kv, kv)
				todo.exists, todo.lease = true, c.kv.Lease
				c.next()
				if same {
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

func newCursor(pairs sortedPairs) (c *cursor, stop func()) {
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
