package read

import (
	"slices"
	"sync"
	"time"

	"github.com/metaetcd/metaetcd/internal/log/feed"
	"github.com/metaetcd/metaetcd/internal/log/mergedlog"
)

const (
	// maxBookmarks limits the number of paginated lists whose position is remembered. Each bookmark
	// keeps about two chunks of pairs in memory.
	maxBookmarks = 8
	// bookmarkTTL is how long a bookmark waits for the next page request.
	bookmarkTTL = 5 * time.Second
)

// bookmarkKey identifies the remainder of a list after a page: the range from key to end, at the
// closed revision at. The contents of a closed revision never change, so any caller that asks for
// the same remainder may use the bookmark.
type bookmarkKey struct {
	view       *feed.View
	at         int64
	key, end   string
	members    int // members is how many members the whole list spans. The remainder may span fewer.
	baseDetail detail
}

// bookmark holds the position of a paginated list after a page, and the keys that were
// already read beyond that position.
type bookmark struct {
	next   bookmarkKey
	pager  *pager
	snaps  []mergedlog.MemberSnapshot
	expiry *time.Timer
}

// bookmarks remembers recent paginated lists, so that the request for a page can continue where
// the previous page ended. Without a bookmark, the request would read again the keys that were
// read ahead, and every member would count the rest of the range again. The zero value is empty.
// It is safe for concurrent use.
type bookmarks struct {
	mu  sync.Mutex
	all []bookmark // The oldest bookmark comes first.
}

// save keeps b for bookmarkTTL. If necessary it evicts the oldest bookmark,
// whose list was most likely abandoned.
func (bs *bookmarks) save(b bookmark) {
	bs.mu.Lock()
	defer bs.mu.Unlock()
	if len(bs.all) == maxBookmarks {
		bs.removeLocked(0)
	}
	next := b.next
	b.expiry = time.AfterFunc(bookmarkTTL, func() { bs.take(next) })
	bs.all = append(bs.all, b)
}

// take removes the bookmark for p and passes its ownership to the caller.
func (bs *bookmarks) take(p bookmarkKey) (_ bookmark, found bool) {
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
