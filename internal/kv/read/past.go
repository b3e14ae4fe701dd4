package read

import (
	"slices"

	"github.com/metaetcd/metaetcd/internal/log/feed"
	"github.com/metaetcd/metaetcd/internal/log/mergedlog"
)

// at returns the reader and feed of the period that a revision belongs to. Keys
// may have lived on other members then.
func (r *Reader) at(f *feed.Feed, rev int64) (*Reader, *feed.Feed, error) {
	if rev >= r.cfg.First {
		return r, f, nil
	}
	return r.cfg.Past(rev)
}

// placed returns a transaction's own writes with the members that they have in
// this reader's layout.
func (r *Reader) placed(own []*mergedlog.Event) []*mergedlog.Event {
	own = slices.Clone(own)
	for i, ev := range own {
		moved := *ev
		moved.Member = r.cfg.Ring.MemberOf(ev.Kv.Key)
		own[i] = &moved
	}
	return own
}
