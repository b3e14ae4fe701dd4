package read

import (
	"sync"
	"time"

	"github.com/metaetcd/metaetcd/internal/feed"
	"github.com/metaetcd/metaetcd/internal/mergedlog"
	"github.com/metaetcd/metaetcd/internal/snapshot"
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
	shown    snapshot.Level
}

// bookmark is where a list stands, with what its members have shown beyond that.
type bookmark struct {
	pieces *snapshot.Pieces
	snaps  []mergedlog.MemberSnapshot
	expiry *time.Timer
}

// bookmarks let a page go on where the one before has ended. Without one, it reads again what that one had read too much, and has every member
// count the rest of the range. The zero value has none. Safe for concurrent use.
type bookmarks struct {
	mu sync.Mutex
	at map[page]bookmark
}

// leave keeps a bookmark for a while, if there is room.
func (bs *bookmarks) leave(next page, b bookmark) {
	bs.mu.Lock()
	defer bs.mu.Unlock()
	if _, there := bs.at[next]; there || len(bs.at) == maxBookmarks {
		return
	}
	if bs.at == nil {
		bs.at = map[page]bookmark{}
	}
	b.expiry = time.AfterFunc(bookmarkTTL, func() { bs.take(next) })
	bs.at[next] = b
}

// take removes a bookmark, which is the caller's from then on.
func (bs *bookmarks) take(p page) (bookmark, bool) {
	bs.mu.Lock()
	defer bs.mu.Unlock()
	b, found := bs.at[p]
	if found {
		b.expiry.Stop()
		delete(bs.at, p)
	}
	return b, found
}
