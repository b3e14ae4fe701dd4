package importer

import (
	"slices"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/protobuf/encoding/protowire"
)

// This file estimates the size of an etcd database from the puts that fill it. etcd
// appends a record for each put to a bbolt bucket. bbolt fills nine tenths of a page,
// but puts at least two records into a leaf, and rounds the leaf up to whole pages. So
// two values of 2.2 kB take 8 kB, while one of 2.2 kB and one of 1.4 kB take 4 kB.

const (
	pageBytes       = 4096
	filledBytes     = pageBytes * 9 / 10
	leafHeaderBytes = 16
	minLeafRecords  = 2
	// recordOverhead is bbolt's element, etcd's key for it, and the tags and the
	// version of an mvccpb.KeyValue.
	recordOverhead = 16 + 17 + 5
)

// leaves follows one way in which the records may fall into leaves.
type leaves struct {
	revisionBytes  int   // of each of a record's two revisions
	records, bytes int   // of the last leaf
	pages          int64 // of the other leaves
}

func (l *leaves) add(bytes int) {
	bytes += 2 * l.revisionBytes
	if l.records >= minLeafRecords && leafHeaderBytes+l.bytes+bytes > filledBytes {
		l.pages += l.lastPages()
		l.records, l.bytes = 0, 0
	}
	l.records++
	l.bytes += bytes
}

func (l *leaves) lastPages() int64 {
	return int64(leafHeaderBytes+l.bytes+pageBytes-1) / pageBytes
}

// pageEstimate follows the extremes of what is not known in advance: how long the
// member's revisions are, and whether the first put shares a leaf with an earlier record.
type pageEstimate []leaves

func newPageEstimate() pageEstimate {
	return pageEstimate{{revisionBytes: 1}, {revisionBytes: 1, records: 1}, {revisionBytes: 3}, {revisionBytes: 3, records: 1}}
}

func (e pageEstimate) add(put *pb.PutRequest) {
	bytes := recordOverhead + protowire.SizeBytes(len(put.Key))
	if len(put.Value) > 0 {
		bytes += 1 + protowire.SizeBytes(len(put.Value))
	}
	for i := range e {
		e[i].add(bytes)
	}
}

// bounds returns the least and the most bytes that the leaves take. Branches and free
// pages come on top of both.
func (e pageEstimate) bounds() (least, most int64) {
	var sizes []int64
	for _, l := range e {
		sizes = append(sizes, (l.pages+l.lastPages())*pageBytes)
	}
	return slices.Min(sizes), slices.Max(sizes)
}
