package read

import (
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
)

// detail is how much of its pairs a request needs. The user's revisions are in the header of the stored value, so a member that is
// asked for keys alone does not tell them.
type detail int

// The levels, each with what the ones before it have.
const (
	detailKeys    detail = iota // the keys
	detailHeaders               // what the headers say: revisions, version and lease
	detailValues                // the values
)

// details returns what Select must be shown of the pairs of the bases, and what the pairs of the answer to req must have. Where the
// first is less than the second, the bases are read without values, and what Select has left is completed: so a request
// that sorts or filters many pairs to show a few moves the values of those few.
func details(req *pb.RangeRequest) (shown, answered detail) {
	switch all := req.Limit <= 0 && !filtered(req); {
	case req.CountOnly:
		return detailKeys, detailKeys
	case req.SortTarget == pb.RangeRequest_VALUE, !req.KeysOnly && (all || window(req) > 0):
		return detailValues, detailValues // it is sorted by them, or shows about as many pairs as it reads
	}
	if req.SortTarget != pb.RangeRequest_KEY || filtered(req) {
		shown = detailHeaders
	}
	if req.KeysOnly {
		return shown, detailHeaders
	}
	return shown, detailValues
}

// unread is recognised by its address.
var unread = make([]byte, 0, 1)

// setUnread marks a pair of a base whose value was not read, so that it can be told from one whose value is empty, and from
// one that comes from a tail.
func setUnread(kv *mvccpb.KeyValue) { kv.Value = unread }

// unreadPairs reports whether a pair's value was not read.
func unreadPairs(kv *mvccpb.KeyValue) bool {
	return len(kv.Value) == 0 && cap(kv.Value) == 1 && &kv.Value[:1][0] == &unread[:1][0]
}
