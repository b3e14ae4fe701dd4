package importer

import (
	"context"
	"fmt"
	"time"

	"github.com/dustin/go-humanize"

	"github.com/metaetcd/metaetcd/internal/etcd/wire"
)

// pageFactor is how many times the bytes of its pairs a database may take, because
// its pages are not full.
const pageFactor = 2

// spaceOf estimates what a pair of some bytes takes in a database that is written in
// order. bbolt fills nine tenths of a page, but puts at least two pairs into a leaf.
func spaceOf(bytes int) int64 {
	const page, filled, overhead = 4096, 4096 * 9 / 10, 80 // etcd's record, and the value's header
	record := int64(bytes) + overhead
	perLeaf := max(filled/record, 2)
	pages := (perLeaf*record + page - 1) / page
	return pages * page / perLeaf
}

// crowdedPercent is the part of a quota from which an import warns. `metaetcd placement`
// plans for 70%, from a sample and from the pages of the source.
const crowdedPercent = 90

// load is what a member is to get.
type load struct {
	name        string
	keys, bytes int64
	space       int64  // see spaceOf
	quota       int64  // as wire.Quota returns it
	reserved    int64  // the part of quota that must stay free
	largest     change // by the size of its request
	largestSize int
}

// readQuota returns a member's quota, or 0 if it does not tell. A timeout of 0
// means none.
func (t *target) readQuota(ctx context.Context, member int, timeout time.Duration) int64 {
	if timeout > 0 {
		var cancel context.CancelFunc
		ctx, cancel = context.WithTimeout(ctx, timeout)
		defer cancel()
	}
	st, _ := wire.Status(t.clients[member])(ctx) // the etcd user may lack the permission
	return wire.Quota(st)
}

// check fails only if the keys cannot fit. Those of an etcd that is nearly full
// must be able to return to one with the same quota, unless a reserve is set.
func (l load) check() error {
	if l.quota <= 0 || l.bytes < l.quota-l.reserved {
		return nil
	}
	if l.bytes < l.quota {
		return fmt.Errorf("member %s is to get %s, and has %s outside its space reserve: "+
			"restart it with a larger --quota-backend-bytes, lower --space-reserve, or give it fewer keys",
			l.name, humanize.Bytes(uint64(l.bytes)), humanize.Bytes(uint64(l.quota-l.reserved)))
	}
	return fmt.Errorf("member %s is to get %s, and its quota is %s: "+
		"restart it with --quota-backend-bytes=%d or more, or give it fewer keys",
		l.name, humanize.Bytes(uint64(l.bytes)), humanize.Bytes(uint64(l.quota)), pageFactor*l.bytes)
}

// describeLoads prints what each member is to get.
func (j *job) describeLoads(loads []load) {
	for _, l := range loads {
		quota := "of its quota of " + humanize.Bytes(uint64(max(l.quota, 0)))
		switch {
		case l.quota == 0:
			quota = "(it does not report its quota)"
		case l.quota < 0:
			quota = "(it has no quota)"
		}
		j.printf("member %s: %d keys, %s %s", l.name, l.keys, humanize.Bytes(uint64(l.bytes)), quota)
		if l.bytes < l.quota && l.space > min(l.quota/100*crowdedPercent, l.quota-l.reserved) {
			j.printf("warning: member %s may become full, because its database will take about %s", l.name, humanize.Bytes(uint64(l.space)))
		}
	}
}
