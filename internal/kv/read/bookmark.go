package read

import (
	"slices"
	"sync"
	"time"

	"github.com/metaetcd/metaetcd/internal/log/feed"
	"github.com/metaetcd/metaetcd/internal/log/mergedlog"
)

const (
	// maxBookmarks bounds the lists that are remembered between two pages. Each keeps about two chunks.
	maxBookmarks = 8
	// bookmarkTTL is how long the next page is waited for.
	bookmarkTTL = 5 * time.Second
)

// page names what is left of a list behind a page. What is there at a closed revision never changes, so it is the same for whoever asks.
type page struct {
	f        *feed.Feed
	at       int64
	key, end string
	members  int // how many it lies on: what is left may lie on fewer than the list did
	shown    detail
}

// bookmark is where a list stands, with what its members have shown beyond that.
type bookmark struct {
	next   page
	pieces *pager
	snaps  []mergedlog.MemberSnapshot
	expiry *time.Timer
}

// bookmarks let a page go on where the one before has ended. Without one, it reads again what that one had read too much, and has every member
// count the rest of the range. The zero value has none. Safe for concurrent use.
type bookmarks struct {
	mu  sync.Mutex
	all []bookmark // the oldest first
}

// leave keeps a bookmark for a while, if need be in the place of the oldest: that list has most likely been given up.
func (bs *bookmarks) leave(b bookmark) {
	bs.mu.Lock()
	defer bs.mu.Unlock()
	if len(bs.all) == maxBookmarks {
		bs.removeLocked(0)
	}
	next := b.next
	b.expiry = time.AfterFunc(bookmarkTTL, func() { bs.take(next) })
	bs.all = append(bs.all, b)
}

// take removes a bookmark, which is the caller's from then on.
func (bs *bookmarks) take(p page) (_ bookmark, found bool) {
	bs.mu.Lock()
	defer bs.mu.Unlock()
	if i := slices.IndexFunc(bs.all, func(b bookmark) bool { return b.next == p }); i >= 0 {
		return bs.removeLocked(i), true
	}
	return bookmark{}, false
}

func (bs *bookmarks) removeLocked(i int) bookmark {
	b := bs.all[i]
	b.expiry.Stop()
	bs.all = slices.Delete(bs.all, i, i+1)
	return b
}
