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
	kindGap      = "gap"
)

const (
	timeLayout = "20060102T150405.000Z"
	timeText   = `\d{8}T\d{6}\.\d{3}Z`
	// noParent is the parent of a chain's first segment.
	noParent checksum = 0
)

var (
	chainDir = regexp.MustCompile(`^` + timeText + `-[0-9a-f]{16}$`)
	fileName = regexp.MustCompile(
		`^(` + timeText + `)-(\d+)-(\d+)-([0-9a-f]{16})-([0-9a-f]{16})\.(segment|snapshot)$`)
	headName = regexp.MustCompile(`^([a-z0-9]+)(?:-(\d+))?\.head$`)
	gapName  = regexp.MustCompile(`^(.+\.segment)\.(` + timeText + `)\.gap$`)
)

// checksum is the first 8 bytes of a file's SHA-256.
type checksum uint64

// position is a point in a meta cluster's history. Its revision gives the order.
// Its time is what a wall clock said, so a later position may have an earlier one.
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
	from   int64    // the parent's revision
	parent checksum // of the segment before it
	sum    checksum
	size   int64  // if it has been listed
	absent Absent // if its header has been read
}

func chainName(metaCluster uint64, begun time.Time) string {
	return fmt.Sprintf("%s-%016x", begun.UTC().Format(timeLayout), metaCluster)
}

// base returns the name within the chain's directory.
func (f *file) base() string {
	return fmt.Sprintf("%s-%d-%d-%016x-%016x.%s", f.time.UTC().Format(timeLayout), f.from, f.revision, f.parent, f.sum, f.kind)
}

func (f *file) name() string { return f.chain + "/" + f.base() }

// parseFile returns nil if base is not the name of a segment or a snapshot.
func parseFile(chain, base string) *file {
	m := fileName.FindStringSubmatch(base)
	if m == nil {
		return nil
	}
	parent, _ := strconv.ParseUint(m[4], 16, 64)
	sum, _ := strconv.ParseUint(m[5], 16, 64)
	f := &file{chain: chain, parent: checksum(parent), sum: checksum(sum), kind: kindSegment}
	if m[6] == kindSnapshot { // m[6] itself would keep the whole name in memory
		f.kind = kindSnapshot
	}
	f.time, _ = time.Parse(timeLayout, m[1])
	f.from, _ = strconv.ParseInt(m[2], 10, 64)
	f.revision, _ = strconv.ParseInt(m[3], 10, 64)
	if f.base() != base { // one of them did not parse
		return nil
	}
	return f
}

// gapMark is what the name of an empty file says about a segment: the run had
// been behind since some time when it wrote that segment.
type gapMark struct {
	segment *file
	since   time.Time
}

func (g gapMark) name() string {
	return fmt.Sprintf("%s.%s.%s", g.segment.name(), g.since.UTC().Format(timeLayout), kindGap)
}

func parseGap(chain, base string) (g gapMark, ok bool) {
	m := gapName.FindStringSubmatch(base)
	if m == nil {
		return g, false
	}
	since, err := time.Parse(timeLayout, m[2])
	g = gapMark{parseFile(chain, m[1]), since}
	return g, err == nil && g.segment != nil
}

func earlier(a, b time.Time) time.Time {
	if b.Before(a) {
		return b
	}
	return a
}

func later(a, b time.Time) time.Time {
	if b.After(a) {
		return b
	}
	return a
}

// ShowTime formats a time so that --to-time takes it.
func ShowTime(t time.Time) string { return t.UTC().Format("2006-01-02T15:04:05.000Z") }
