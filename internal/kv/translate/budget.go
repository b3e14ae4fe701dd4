package translate

import (
	"slices"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/metaetcd/metaetcd/internal/etcd/request"
)

// memberGuards counts the compares of the epoch, the fence and the member's lock. decisionGuards
// adds the compare with which the request that decides a cross-member transaction checks that the
// transaction was not aborted.
const (
	memberGuards   = 3
	decisionGuards = memberGuards + 1
)

// MaxCompares returns how many compares a request to a participant of a cross-member transaction
// may have. The limit leaves the rest of max-txn-ops for nested operations.
func MaxCompares(maxTxnOps int) int { return max(maxTxnOps/3, 2) }

// innermostCost is the most that a single operation in a participant's request uses of
// max-txn-ops. The costliest operation is a nested transaction with two compares.
const innermostCost = 2

// groupSize returns how many of n operations the function grouped puts in each nested
// transaction, so that the request stays within max-txn-ops. If no size is small enough, it
// returns 2, and the member will reject the request.
func groupSize(n, maxTxnOps int) int {
	for levels := 1; ; levels++ {
		size := 2
		for power(size, levels) < n {
			size++
		}
		if size == 2 || canNest(size, levels, maxTxnOps) {
			return size
		}
	}
}

// canNest reports whether a request stays within max-txn-ops if it has the given number of levels
// of nested transactions, each with size operations. etcd subtracts the longest list of each
// level from max-txn-ops. At the top level, the longest list may be the compares. A failure
// branch that compares again (see decide) needs the budget for as many compares below that level.
func canNest(size, levels, maxTxnOps int) bool {
	compares := MaxCompares(maxTxnOps)
	return max(size, compares)+max(size*(levels-1)+innermostCost, compares) <= maxTxnOps
}

// Capacity returns how many operations always fit into a participant's request when they are
// nested. It stops trying deeper nesting once the result has reached 65,536.
func Capacity(maxTxnOps int) int {
	const enough = 1 << 16
	limit := 0
	for levels := 1; limit < enough && canNest(2, levels, maxTxnOps); levels++ {
		size := 2
		for canNest(size+1, levels, maxTxnOps) {
			size++
		}
		limit = max(limit, power(size, levels))
	}
	return limit
}

func power(n, exponent int) int {
	p := 1
	for range exponent {
		p *= n
	}
	return p
}

// grouped wraps ops in unconditional nested transactions, as deeply as needed to stay within
// max-txn-ops. The operations keep their order.
func grouped(ops []*pb.RequestOp, maxTxnOps int) []*pb.RequestOp {
	size := groupSize(len(ops), maxTxnOps)
	for len(ops) > size {
		var outer []*pb.RequestOp
		for group := range slices.Chunk(ops, size) {
			outer = append(outer, request.Txn(&pb.TxnRequest{Success: group}))
		}
		ops = outer
	}
	return ops
}

// ungrouped flattens the responses to n operations that grouped has nested.
func ungrouped(rs []*pb.ResponseOp, n, maxTxnOps int) []*pb.ResponseOp {
	size := groupSize(n, maxTxnOps)
	for lists := (n + size - 1) / size; lists > 1; lists = (lists + size - 1) / size {
		var inner []*pb.ResponseOp
		for _, r := range rs {
			inner = append(inner, r.GetResponseTxn().GetResponses()...)
		}
		rs = inner
	}
	return rs
}
