package translate

import (
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
)

// Response builds the user's response from rs, the results of the run's steps in order. changed
// says whether the transaction wrote anything. If it did, rev is the revision at which it
// committed. Otherwise rev is the revision at which it read. The caller fills in the outer
// header.
func (p *Plan) Response(run *Run, rev int64, changed bool, rs []Result) *pb.TxnResponse {
	before := rev
	if changed {
		before = rev - 1
	}
	a := responseBuilder{path: run.Path, results: rs, before: before, rev: rev}
	return a.txn(p.Req)
}

type responseBuilder struct {
	path    []bool
	results []Result
	before  int64 // The inner headers carry this revision until the transaction's first change.
	rev     int64
	written bool
}

func (a *responseBuilder) revision() int64 {
	if a.written {
		return a.rev
	}
	return a.before
}

func (a *responseBuilder) header() *pb.ResponseHeader {
	return &pb.ResponseHeader{Revision: a.revision()}
}

func (a *responseBuilder) next() Result {
	r := a.results[0]
	a.results = a.results[1:]
	return r
}

func (a *responseBuilder) txn(req *pb.TxnRequest) *pb.TxnResponse {
	ok := a.path[0]
	a.path = a.path[1:]
	ops := req.Failure
	if ok {
		ops = req.Success
	}
	resp := &pb.TxnResponse{Header: &pb.ResponseHeader{}, Succeeded: ok, Responses: make([]*pb.ResponseOp, len(ops))}
	for i, op := range ops {
		resp.Responses[i] = a.op(op)
	}
	return resp
}

func (a *responseBuilder) op(op *pb.RequestOp) *pb.ResponseOp {
	switch o := op.Request.(type) {
	case *pb.RequestOp_RequestPut:
		r := a.next()
		a.written = true
		x := &struct { // Allocate the four parts of the response together.
			op     pb.ResponseOp
			reply  pb.ResponseOp_ResponsePut
			put    pb.PutResponse
			header pb.ResponseHeader
		}{}
		x.header.Revision = a.revision()
		x.put.Header = &x.header
		x.reply.ResponsePut = &x.put
		x.op.Response = &x.reply
		if o.RequestPut.PrevKv && len(r.Prev) > 0 {
			x.put.PrevKv = r.Prev[0]
		}
		return &x.op
	case *pb.RequestOp_RequestDeleteRange:
		r := a.next()
		a.written = a.written || r.Deleted > 0
		del := &pb.DeleteRangeResponse{Header: a.header(), Deleted: r.Deleted}
		if o.RequestDeleteRange.PrevKv {
			del.PrevKvs = r.Prev
		}
		return &pb.ResponseOp{Response: &pb.ResponseOp_ResponseDeleteRange{ResponseDeleteRange: del}}
	case *pb.RequestOp_RequestRange:
		r := a.next().Range
		r.Header = a.header()
		return &pb.ResponseOp{Response: &pb.ResponseOp_ResponseRange{ResponseRange: r}}
	case *pb.RequestOp_RequestTxn:
		return &pb.ResponseOp{Response: &pb.ResponseOp_ResponseTxn{ResponseTxn: a.txn(o.RequestTxn)}}
	}
	return &pb.ResponseOp{}
}
