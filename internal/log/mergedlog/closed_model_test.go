package mergedlog

import (
	"errors"
	"maps"
	"slices"
	"testing"

	"github.com/stretchr/testify/require"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"pgregory.net/rapid"

	"github.com/metaetcd/metaetcd/internal/testutil/logmodel"
	"github.com/metaetcd/metaetcd/internal/testutil/tier"
)

// scopedReader reads ranges of single members at revisions that are closed for
// those ranges but above W, and records the results.
type scopedReader struct {
	*model
	reads      []scopedRead
	lastClosed map[string]int64 // last result of ClosedFor, by key
}

// checkMonotonic checks that no key's closed revision decreases.
func (c *scopedReader) checkMonotonic() {
	for i := range c.w.Members {
		for k := range logmodel.KeysPerMember {
			key := logmodel.Key(i, k)
			closed := c.log.ClosedFor([]int{i}, []byte(key), nil)
			require.GreaterOrEqual(c.t, closed, c.lastClosed[key], "%q was closed", key)
			c.lastClosed[key] = closed
		}
	}
}

type scopedRead struct {
	member   int
	rev      int64
	key, end []byte
	state    map[string]string
}

// read reads each member, and one of its keys, at every revision above W that
// is closed for that range.
func (c *scopedReader) read() {
	for i := range c.w.Members {
		key := []byte(logmodel.Key(i, c.w.Draw(logmodel.KeysPerMember)))
		for _, end := range [][]byte{nil, {0}} {
			if end != nil {
				key = end
			}
			closed := c.log.ClosedFor([]int{i}, key, end)
			if len(c.w.Members[i].At(c.at[i].Rev).Locks) == 0 && c.log.Began(i) > 0 {
				require.GreaterOrEqual(c.t, closed, c.at[i].Fence, "a fence and no locks on member %d", i)
			}
			for r := max(c.closed+1, c.log.Began(i)); r <= closed; r++ {
				snaps, err := c.log.Snapshot(r, []int{i}, key, end)
				if errors.Is(err, ErrEvicted) {
					require.True(c.t, c.tight)
					continue
				}
				require.NoError(c.t, err)
				c.reads = append(c.reads, scopedRead{i, r, key, end, c.state(i, snaps[0], key, end)})
			}
			_, err := c.log.Snapshot(closed+1, []int{i}, key, end)
			require.ErrorIs(c.t, err, ErrNotClosed)
		}
	}
}

func (c *scopedReader) state(member int, s MemberSnapshot, key, end []byte) map[string]string {
	state := c.base(member, s.Lo)
	maps.DeleteFunc(state, func(k, _ string) bool { return !inRange([]byte(k), key, end) })
	for _, e := range c.fill(s.Tail, key, end) {
		if e.Type == mvccpb.Event_DELETE {
			delete(state, string(e.Kv.Key))
		} else {
			state[string(e.Kv.Key)] = kvString(e.Kv)
		}
	}
	return state
}

// begin calls Log.Begin for some members and reads them before the log starts.
func (c *scopedReader) begin() {
	for i, wm := range c.w.Members {
		if c.w.Rebuilding() || c.w.Draw(2) == 0 {
			continue
		}
		now := c.w.Clock
		c.raiseFence(i, now)
		c.deliver(i, 1<<30)
		require.Equal(c.t, wm.State.Rev, c.at[i].Rev)
		if c.at[i].Fence < now {
			require.ErrorIs(c.t, c.log.Begin(i, now), ErrNotFenced)
			continue
		}
		require.NoError(c.t, c.log.Begin(i, now))
		require.Equal(c.t, now, c.log.Began(i))
	}
	for range c.w.Draw(30) {
		if c.w.Step(); c.w.Draw(3) == 0 {
			c.deliver(c.w.Draw(len(c.w.Members)), 3)
		}
		c.read()
	}
}

// follow fetches the follower's events that are closed for its range but above
// W.
func (c *scopedReader) follow(f *follower) {
	if f.next <= c.closed {
		f.next = c.closed + 1 // Since covers up to W
		f.from = f.next
		f.got = nil
	}
	evs, next, err := c.log.SinceFor(f.members, f.key, f.end, f.next, c.w.Draw(4))
	if errors.Is(err, ErrEvicted) {
		require.True(c.t, c.tight)
		f.next, f.got = c.closed+1, nil
		f.from = f.next
		return
	}
	require.NoError(c.t, err)
	for _, e := range c.fill(evs, f.key, f.end) {
		f.got = append(f.got, eventString(e))
	}
	f.next = next
}

// follower models a watcher of a range on some members.
type follower struct {
	members    []int
	key, end   []byte
	from, next int64
	got        []string
}

// checkFollower compares a follower's events with the committed ones.
func (c *scopedReader) checkFollower(f *follower) {
	var want []string
	for _, e := range c.released() {
		if e.Stamp >= f.from && e.Stamp < f.next && inRange(e.Kv.Key, f.key, f.end) && slices.Contains(f.members, logmodel.SlotOf(e.Kv.Key)/100) {
			want = append(want, modelString(e))
		}
	}
	require.Equal(c.t, want, f.got, "[%d, %d) of [%q, %q) on %v", f.from, f.next, f.key, f.end, f.members)
}

// check compares the recorded reads with the committed events. Call it once no
// more writes can commit.
func (c *scopedReader) check() {
	for _, x := range c.reads {
		want := c.stateAt(x.rev)
		maps.DeleteFunc(want, func(k, _ string) bool {
			return logmodel.SlotOf([]byte(k))/100 != x.member || !inRange([]byte(k), x.key, x.end)
		})
		require.Equal(c.t, want, x.state, "member %d alone at %d, [%q, %q)", x.member, x.rev, x.key, x.end)
	}
}

// finish closes all stamps.
func (c *scopedReader) finish() {
	c.w.FinishRebuild()
	for i := range c.w.Members {
		c.raiseFence(i, c.w.Clock)
	}
	for i := range c.w.Members {
		c.deliver(i, 1<<30)
	}
	c.w.FinishDecided(c.w.Clock)
	for i := range c.w.Members {
		c.deliver(i, 1<<30)
	}
	require.Equal(c.t, c.w.Clock, c.closed)
}

// The state of a range never changes at a revision that is closed for it.
func TestClosedForModel(t *testing.T) {
	tier.Set(t, tier.CI)
	rapid.Check(t, func(t *rapid.T) {
		c := &scopedReader{model: newModel(t), lastClosed: map[string]int64{}}
		for i := range c.w.Members {
			c.open(i)
			for range c.w.Draw(4) {
				c.w.Step()
			}
		}
		c.begin()
		c.startUp()
		var followers []*follower
		for i := range c.w.Members {
			followers = append(followers, &follower{members: []int{i}, key: []byte(logmodel.Key(i, c.w.Draw(logmodel.KeysPerMember)))},
				&follower{members: []int{i}, key: []byte{0}, end: []byte{0}})
		}
		if n := len(c.w.Members); n > 2 {
			followers = append(followers, &follower{members: []int{0, n - 1}, key: []byte{0}, end: []byte{0}})
		}
		for range rapid.SampledFrom([]int{20, 80, 300}).Draw(t, "steps") {
			c.step()
			c.checkMonotonic()
			if c.w.Draw(4) == 0 {
				c.read()
			}
			c.follow(followers[c.w.Draw(len(followers))])
		}
		c.finish()
		c.check()
		for _, f := range followers {
			c.checkFollower(f)
		}
	})
}
