package backup

import (
	"context"
	"errors"
	"fmt"
	"io"
	"maps"
	"slices"
	"strings"
	"time"

	"github.com/metaetcd/metaetcd/cmd/metaetcd/internal/backup/store"
)

// This file tells readers what a partial backup lacks, and that one exists.

// partialDir is the directory of the partial backup, below that of the main one.
const partialDir = "partial"

// AsOf says from when a partial state has a member's keys. It is the zero value if the
// member had never been backed up.
type AsOf struct {
	Revision int64     `json:"revision"`
	Time     time.Time `json:"time,omitzero"`
}

// Absent has the members whose writes a partial state lacks, by name.
type Absent map[string]AsOf

// String returns a text such as "birch as of revision 121, 2026-01-02T15:04:05.000Z".
func (a Absent) String() string {
	var all []string
	for _, name := range slices.Sorted(maps.Keys(a)) {
		if a[name].Revision == 0 {
			all = append(all, name+" without any keys")
		} else {
			all = append(all, fmt.Sprintf("%s as of revision %d, %s", name, a[name].Revision, ShowTime(a[name].Time)))
		}
	}
	return strings.Join(all, "; ")
}

// warn tells the user of a state if it is partial.
func (a Absent) warn(out io.Writer) {
	if len(a) > 0 {
		fmt.Fprintf(out, "warning: this state is partial: it has member %s\n", a)
	}
}

// keysOf returns from when the end of a span has a member's keys. Call readLabels first.
func (s *span) keysOf(member string) AsOf {
	if asOf, absent := s.newestBase().absent[member]; absent {
		return asOf
	}
	return AsOf{s.shownEnd().revision, s.shownEnd().time}
}

// loadLabeled is load, followed by readLabels.
func loadLabeled(ctx context.Context, s store.Store) (*Catalog, error) {
	c, err := load(ctx, s)
	if err != nil {
		return nil, err
	}
	return c, c.readLabels(ctx)
}

// readLabels reads which members are absent in each span's newest snapshot. It reads only
// the header, so it skips a file with a flaw, and leaves that to whoever reads all of it.
func (c *Catalog) readLabels(ctx context.Context) error {
	enough := errors.New("the header has been read")
	for _, s := range c.spans() {
		f := s.newestBase().file
		err := read(ctx, c.store, f, func(r record) error {
			f.absent = r.header.Absent
			return enough
		})
		if !errors.Is(err, enough) && !isFlaw(err) {
			return err
		}
	}
	return nil
}

// link makes a main backup and its partial backup known to each other. Neither has used
// the other's revisions for anything else, so a restore of either must continue above both.
func link(main, partial *Catalog) {
	if len(partial.chains) > 0 && main.checkOrigin(partial.chains[0].metaCluster) == nil {
		main.partial, partial.main = partial, main
		main.highest = max(main.highest, partial.highest)
		partial.highest = main.highest
	}
}

// newestSpan returns the span with the newest intact state, or nil. c may be nil.
func (c *Catalog) newestSpan() *span {
	if c == nil {
		return nil
	}
	if all := c.spans(); len(all) > 0 {
		return all[len(all)-1]
	}
	return nil
}

// warnOfOther tells the user of c's newest state if the other backup has a newer one.
func (c *Catalog) warnOfOther(out io.Writer) {
	if c.only != "" { // the user has chosen a chain
		return
	}
	if c.partialErr != nil {
		fmt.Fprintf(out, "warning: a partial backup may have newer writes, but cannot be read: %v\n", c.partialErr)
	}
	var own int64
	if s := c.newestSpan(); s != nil {
		own = s.end().revision
	}
	if s := c.partial.newestSpan(); s != nil && s.end().revision > own {
		fmt.Fprintf(out, "warning: %s\n", c.partial.describe(s))
	}
	if s := c.main.newestSpan(); s != nil && s.end().revision > own {
		fmt.Fprintf(out, "warning: %s has a newer state of all members: revision %d of %s\n",
			c.main.store, s.end().revision, ShowTime(s.shownEnd().time))
	}
}

// partialHint completes the error for a point that only the partial backup has.
func (c *Catalog) partialHint(p Point) string {
	if c.partial == nil {
		return ""
	}
	for _, s := range slices.Backward(c.partial.spans()) {
		if p.IsZero() || p.within(s.first(), s.last()) {
			return "; " + c.partial.describe(s)
		}
	}
	return ""
}

// describe says what a span of a partial backup has.
func (c *Catalog) describe(s *span) string {
	return fmt.Sprintf("%s has the other members' writes up to revision %d of %s, and member %s",
		c.store, s.end().revision, ShowTime(s.shownEnd().time), s.newestBase().absent)
}
