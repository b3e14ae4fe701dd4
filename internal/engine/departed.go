package engine

import (
	"maps"
	"slices"
	"time"

	"github.com/metaetcd/metaetcd/internal/format"
	"github.com/metaetcd/metaetcd/internal/syncutil"
)

// departedInterval is the time between two checks for departed members.
const departedInterval = 5 * time.Second

// closeDeparted closes the dialed clients of members that nothing needs any more,
// until the process stops. A superseded engine may need any of its members.
func (p *Process) closeDeparted() {
	for syncutil.Pause(p.stopper.Context(), departedInterval) == nil {
		if e := p.Now(); p.superseded.Load() == 0 {
			p.conns.closeDialed(e.departed, e.clusters)
		}
	}
}

// departed reports whether a member has left, and has no readable revisions. A
// higher number than the record has given belongs to a later version.
func (e *Engine) departed(m format.TopologyMember) bool {
	state := e.record.State()
	if m.Number > state.LastNumber || e.record.NumberOf(m.Name) == m.Number {
		return false
	}
	return !slices.ContainsFunc(state.Past, func(p format.PastPeriod) bool {
		return p.Last >= e.Feeds.Compacted.Load() && p.Layout.Number(m.Name) == m.Number && !e.record.CutOff(p, m.Name)
	})
}

// closeDialed forgets the chosen members, and closes the clients that it dialed
// for them or for endpoints that have changed, except for those in use. Config.Dial
// may have returned one client for several members.
func (c *connections) closeDialed(choose func(format.TopologyMember) bool, inUse map[string]*connection) {
	c.mu.Lock()
	defer c.mu.Unlock()
	maps.DeleteFunc(c.added, func(id memberID, a addedMember) bool {
		return a.conn.dialed && choose(id.TopologyMember)
	})
	used := slices.AppendSeq(slices.Collect(maps.Values(c.configured)), maps.Values(inUse))
	for _, a := range c.added {
		used = append(used, a.conn)
	}
	if conn := c.dialedCoordinator.conn; conn != nil {
		used = append(used, conn)
	}
	c.all = slices.DeleteFunc(c.all, func(conn *connection) bool {
		if !conn.dialed || slices.ContainsFunc(used, func(u *connection) bool { return u.client == conn.client }) {
			return false
		}
		conn.Close()
		_ = conn.client.Close()
		return true
	})
}
