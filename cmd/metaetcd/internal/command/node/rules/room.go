package rules

import (
	"fmt"

	"github.com/dustin/go-humanize"
)

// logSegment is the size of a file of etcd's write-ahead log. A server keeps the next
// one allocated, and exits if it cannot.
const logSegment = 64_000_000

// Room compares what a step would write with what the disk has left. The servers of a
// host may share that disk, so a step that fills it would end them all.
type Room struct{ Needed, Free uint64 }

// Suffices reports whether the step fits on the disk.
func (r Room) Suffices() bool { return r.Free >= r.Needed }

// String gives both sizes, for the operator.
func (r Room) String() string {
	return fmt.Sprintf("the disk has %s free, and needs %s", humanize.Bytes(r.Free), humanize.Bytes(r.Needed))
}

// RoomToJoin is that for the cluster's database, and for a new log.
func RoomToJoin(dbSize int64, free uint64) Room {
	return Room{Needed: uint64(dbSize) + 2*logSegment, Free: free}
}

// RoomToDefragment is that for a copy of the pages in use, which etcd fills to nine
// tenths, and for the next log file of each server on the host.
func RoomToDefragment(inUse int64, servers int, free uint64) Room {
	return Room{Needed: uint64(inUse)/9*10 + uint64(servers)*logSegment, Free: free}
}
