package feed

import (
	"fmt"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/metaetcd/metaetcd/internal/keyspace"
	"github.com/metaetcd/metaetcd/internal/log/mergedlog"
)

// quietMember serves a scope's stream promptly, and has no writes.
type quietMember struct {
	t        *testing.T
	scope    *streamScope
	watchers map[int64]watchSpec
	opened   int
}

const quietRevision = 7

func newQuietMember(t *testing.T) *quietMember {
	m := &quietMember{t: t, scope: newScope(), watchers: map[int64]watchSpec{}}
	m.perform(m.scope.Begin(quietRevision, true))
	return m
}

func (m *quietMember) perform(o streamActions) {
	for _, w := range o.Open {
		m.opened++
		m.watchers[w.ID] = w
		m.scope.Created(w.ID, quietRevision)
	}
	for _, id := range o.Close {
		delete(m.watchers, id)
	}
}

func (m *quietMember) want(in mergedlog.Interest) {
	m.scope.Want(in)
	m.perform(m.scope.Actions())
	_, covered := m.scope.Covered(in)
	require.True(m.t, covered, "%v", in)
}

func (m *quietMember) progress(times int) {
	for range times {
		_, err := m.scope.Progress(quietRevision)
		require.NoError(m.t, err)
		m.perform(m.scope.Actions())
	}
}

func (m *quietMember) delivers(key string) bool {
	for _, w := range m.watchers {
		if w.Keys.Contains([]byte(key)) {
			return true
		}
	}
	return false
}

func jobKey(i int) string { return fmt.Sprintf("/jobs/%05d", i) }

func TestManyRangesNeedFewWatchersAndBringNoOtherValues(t *testing.T) {
	const keys = 5 * maxPlannedRanges
	m := newQuietMember(t)
	m.want(interestIn("/config"))
	m.want(interestIn("/nodes/a"))
	for i := range keys {
		m.want(interestIn(jobKey(i)))
		if i%100 == 0 {
			m.progress(1)
			require.Less(t, len(m.watchers), 2*maxPlannedRanges)
		}
	}
	require.Less(t, m.opened, 2*keys)
	for _, key := range []string{"/a", "/events/a", "/leases/a", "/pods/a"} {
		require.False(t, m.delivers(key), key)
	}

	everything := mergedlog.Interest{Keys: keyspace.Prefix([]byte("/"))}
	m.want(everything)
	m.scope.Leave(interestIn("/config"))
	m.progress(keys / plannedPerCredit)
	m.scope.Leave(everything)
	m.progress(keys/plannedPerCredit + 2)
	require.False(t, m.delivers("/events/a"), "a wide range must not outlast its watch")

	for i := 2; i < keys; i++ {
		m.scope.Leave(interestIn(jobKey(i)))
	}
	m.progress(2)
	require.Len(t, m.watchers, 4, "the leading watcher, and one for each remaining key")
	require.False(t, m.delivers(jobKey(0)+"/between"))
}

func TestBriefWatchesOpenFewWatchers(t *testing.T) {
	const brief = 200
	for _, lasting := range []int{maxPlannedRanges / 2, maxPlannedRanges - 1, maxPlannedRanges, maxPlannedRanges * 3 / 2} {
		m := newQuietMember(t)
		for i := range lasting {
			m.want(interestIn(jobKey(i)))
		}
		before := m.opened
		for i := range brief {
			in := interestIn(fmt.Sprint("/brief/", i))
			m.want(in)
			m.progress(1)
			m.scope.Leave(in)
			m.progress(1)
		}
		require.LessOrEqual(t, m.opened-before, 2*brief, "beside %d lasting watches", lasting)
	}
}
