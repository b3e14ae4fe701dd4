package node

import (
	"fmt"
	"os"

	"github.com/dustin/go-humanize"

	"github.com/metaetcd/metaetcd/cmd/metaetcd/internal/space"
)

// logSegment is the size of a file of etcd's write-ahead log. A server keeps the next
// one allocated, and exits if it cannot.
const logSegment = 64_000_000

// room compares what a step would write with what the disk has left. The servers of a
// host may share that disk, so a step that fills it would end them all.
type room struct{ needed, free uint64 }

func (r room) suffices() bool { return r.free >= r.needed }

func (r room) String() string {
	return fmt.Sprintf("the disk has %s free, and needs %s", humanize.Bytes(r.free), humanize.Bytes(r.needed))
}

// roomToJoin is that for the cluster's database, and for a new log.
func roomToJoin(dbSize int64, free uint64) room {
	return room{needed: uint64(dbSize) + 2*logSegment, free: free}
}

// roomToDefragment is that for a copy of the pages in use, which etcd fills to nine
// tenths, and for the next log file of each server on the host.
func roomToDefragment(inUse int64, servers int, free uint64) room {
	return room{needed: uint64(inUse)/9*10 + uint64(servers)*logSegment, free: free}
}

// free returns the bytes that are left where the server's data is, or will be.
func (d disk) free() uint64 {
	has, _ := d.find() // The directory is right even after an error.
	for _, path := range []string{has.dir, d.home(), d.root} {
		if dir, err := os.Open(path); err == nil {
			defer func() { _ = dir.Close() }()
			return space.OnDisk(dir)
		}
	}
	return 0
}
