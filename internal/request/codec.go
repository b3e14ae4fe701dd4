package request

import (
	"encoding/binary"
	"slices"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/protobuf/encoding/protowire"
	"google.golang.org/protobuf/proto"
)

// Package proto goes through each oneof by reflection, and a batch has one in each operation, compare and answer. What batches are full of is
// written here, with the field numbers of etcd's rpc.proto; all else is left to it.

// MarshalTxn is AppendTxn to nothing.
func MarshalTxn(t *pb.TxnRequest) ([]byte, error) {
	const each = 64 // bytes of an operation beside what it puts, about
	size := each * (len(t.GetCompare()) + len(t.GetSuccess()))
	for _, op := range t.GetSuccess() {
		size += len(op.GetRequestPut().GetValue())
	}
	return AppendTxn(make([]byte, 0, size), t)
}

// AppendTxn appends what proto.Marshal makes of a transaction, but for unknown fields of transactions, puts and compares.
func AppendTxn(b []byte, t *pb.TxnRequest) (_ []byte, err error) {
	for _, c := range t.GetCompare() {
		b = open(b, 1)
		b = shut(appendCompare(b, c), len(b))
	}
	if b, err = appendOps(b, 2, t.GetSuccess()); err != nil {
		return nil, err
	}
	return appendOps(b, 3, t.GetFailure())
}

func appendOps(b []byte, field protowire.Number, ops []*pb.RequestOp) (_ []byte, err error) {
	for _, op := range ops {
		b = open(b, field)
		from := len(b)
		if b, err = appendOp(b, op); err != nil {
			return nil, err
		}
		b = shut(b, from)
	}
	return b, nil
}

func appendOp(b []byte, op *pb.RequestOp) (all []byte, err error) {
	switch r := op.GetRequest().(type) {
	case *pb.RequestOp_RequestPut:
		b = open(b, 2)
		return shut(appendPut(b, r.RequestPut), len(b)), nil
	case *pb.RequestOp_RequestRange:
		b = open(b, 1)
		all, err = proto.MarshalOptions{}.MarshalAppend(b, r.RequestRange)
	case *pb.RequestOp_RequestTxn:
		b = open(b, 4)
		all, err = AppendTxn(b, r.RequestTxn)
	default:
		return proto.MarshalOptions{}.MarshalAppend(b, op)
	}
	if err != nil {
		return nil, err
	}
	return shut(all, len(b)), nil
}

func appendPut(b []byte, p *pb.PutRequest) []byte {
	b = someBytes(b, 1, p.GetKey())
	b = someBytes(b, 2, p.GetValue())
	b = someNumber(b, 3, uint64(p.GetLease()))
	b = someNumber(b, 4, protowire.EncodeBool(p.GetPrevKv()))
	b = someNumber(b, 5, protowire.EncodeBool(p.GetIgnoreValue()))
	return someNumber(b, 6, protowire.EncodeBool(p.GetIgnoreLease()))
}

func appendCompare(b []byte, c *pb.Compare) []byte {
	b = someNumber(b, 1, uint64(c.GetResult()))
	b = someNumber(b, 2, uint64(c.GetTarget()))
	b = someBytes(b, 3, c.GetKey())
	b = someBytes(b, 64, c.GetRangeEnd())
	switch with := c.GetTargetUnion().(type) {
	case *pb.Compare_Version:
		return appendNumber(b, 4, uint64(with.Version))
	case *pb.Compare_CreateRevision:
		return appendNumber(b, 5, uint64(with.CreateRevision))
	case *pb.Compare_ModRevision:
		return appendNumber(b, 6, uint64(with.ModRevision))
	case *pb.Compare_Value:
		return appendBytes(b, 7, with.Value)
	case *pb.Compare_Lease:
		return appendNumber(b, 8, uint64(with.Lease))
	}
	return b
}

func appendBytes(b []byte, field protowire.Number, v []byte) []byte {
	return protowire.AppendBytes(protowire.AppendTag(b, field, protowire.BytesType), v)
}

func appendNumber(b []byte, field protowire.Number, v uint64) []byte {
	return protowire.AppendVarint(protowire.AppendTag(b, field, protowire.VarintType), v)
}

// someBytes and someNumber leave out what is zero, as fields outside a oneof do.
func someBytes(b []byte, field protowire.Number, v []byte) []byte {
	if len(v) == 0 {
		return b
	}
	return appendBytes(b, field, v)
}

func someNumber(b []byte, field protowire.Number, v uint64) []byte {
	if v == 0 {
		return b
	}
	return appendNumber(b, field, v)
}

// lengthRoom is what open leaves for the length of a message: one of 128 bytes to 16 KiB need not be moved.
const lengthRoom = 2

// open begins a field that is a message.
func open(b []byte, field protowire.Number) []byte {
	return append(protowire.AppendTag(b, field, protowire.BytesType), make([]byte, lengthRoom)...)
}

// shut ends the message b[from:], which open has begun.
func shut(b []byte, from int) []byte {
	var length [binary.MaxVarintLen64]byte
	return slices.Replace(b, from-lengthRoom, from, protowire.AppendVarint(length[:0], uint64(len(b)-from))...)
}
