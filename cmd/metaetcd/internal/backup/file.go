package backup

import (
	"cmp"
	"fmt"
	"regexp"
	"strconv"
	"time"
)

// The kinds of files, which are also their extensions.
const (
	kindSegment  = "segment"
	kindSnapshot = "snapshot"
	kindHead     = "head"
)

const (
	timeLayout = "20060102T150405.000Z"
	timeText   = `\d{8}T\d{6}\.\d{3}Z`
	// noParent is the parent of a chain's first segment.
	noParent = "0000000000000000"
)

var (
	chainDir = regexp.MustCompile(`^` + timeText + `-[0-9a-f]{16}$`)
	fileName = regexp.MustCompile(
		`^(` + timeText + `)-(\d+)-(\d+)-([0-9a-f]{16})-([0-9a-f]{16})\.(segment|snapshot)$`)
)

// position is a point in a meta cluster's history.
type position struct {
	revision int64
	time     time.Time
}

func (p position) compare(other position) int {
	return cmp.Or(cmp.Compare(p.revision, other.revision), p.time.Compare(other.time))
}

// file is what the name of a segment or a snapshot says.
type file struct {
	position // of the state after it

	chain  string
	kind   string
	from   int64  // the parent's revision
	parent string // the checksum of the segment before it
	sum    string // the first 8 bytes of its SHA-256, in hex
}

func chainName(metaCluster uint64, begun time.Time) string {
	return fmt.Sprintf("%s-%016x", begun.UTC().Format(timeLayout), metaCluster)
}

// base returns the name within the chain's directory.
func (f *file) base() string {
	return fmt.Sprintf("%s-%d-%d-%s-%s.%s", f.time.UTC().Format(timeLayout), f.from, f.revision, f.parent, f.sum, f.kind)
}

func (f *file) name() string { return f.chain + "/" + f.base() }

// parseFile returns nil if base is not the name of a segment or a snapshot.
func parseFile(chain, base string) *file {
	m := fileName.FindStringSubmatch(base)
	if m == nil {
		return nil
	}
	f := &file{chain: chain, parent: m[4], sum: m[5], kind: m[6]}
	f.time, _ = time.Parse(timeLayout, m[1])
	f.from, _ = strconv.ParseInt(m[2], 10, 64)
	f.revision, _ = strconv.ParseInt(m[3], 10, 64)
	if f.base() != base { // one of them did not parse
		return nil
	}
	return f
}

// now returns the time in the precision of the format. It rounds up, so nothing
// seems to have been known earlier than it was.
func now() time.Time { return time.Now().Add(time.Millisecond - 1).Truncate(time.Millisecond).UTC() }

func later(a, b time.Time) time.Time {
	if b.After(a) {
		return b
	}
	return a
}

// ShowTime formats a time so that --to-time takes it.
func ShowTime(t time.Time) string { return t.UTC().Format("2006-01-02T15:04:05.000Z") }
