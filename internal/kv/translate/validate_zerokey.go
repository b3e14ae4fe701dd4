package translate

import (
	"google.golang.org/protobuf/proto"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
)

// zeroKey is a reserved key, but etcd's clients use it when they need a key that does not exist.
// An unlocked concurrency.Mutex compares it, and programs read it to learn the current revision.
const zeroKey = "\x00"

// ZeroKeyAsRange makes the key "\x00" absent for the compares, gets and deletes of a
// request, which need not be valid. It replaces the key with the equivalent range
// ["\x00", "\x00\x00"), because ranges skip reserved keys. It never modifies req,
// and copies it only if it has that key.
func ZeroKeyAsRange[Request proto.Message](req Request) Request {
	found := false
	visitZeroKeys(req, func(*[]byte) { found = true })
	if found {
		req = proto.CloneOf(req)
		visitZeroKeys(req, func(end *[]byte) { *end = []byte(zeroKey + "\x00") })
	}
	return req
}

// visitZeroKeys calls visit with the empty RangeEnd of each compare, get and delete
// of zeroKey.
func visitZeroKeys(req proto.Message, visit func(end *[]byte)) {
	switch r := req.(type) {
	case *pb.RangeRequest:
		if isZeroKey(r.GetKey(), r.GetRangeEnd()) {
			visit(&r.RangeEnd)
		}
	case *pb.DeleteRangeRequest:
		if isZeroKey(r.GetKey(), r.GetRangeEnd()) {
			visit(&r.RangeEnd)
		}
	case *pb.TxnRequest:
		for _, c := range r.GetCompare() {
			if isZeroKey(c.GetKey(), c.GetRangeEnd()) {
				visit(&c.RangeEnd)
			}
		}
		for _, branch := range branches(r) {
			for _, op := range branch {
				visitZeroKeys(op.GetRequestRange(), visit)
				visitZeroKeys(op.GetRequestDeleteRange(), visit)
				visitZeroKeys(op.GetRequestTxn(), visit)
			}
		}
	}
}

func isZeroKey(key, end []byte) bool { return len(end) == 0 && string(key) == zeroKey }
