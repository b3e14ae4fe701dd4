package request

import (
	"bytes"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"google.golang.org/protobuf/encoding/protowire"
	"google.golang.org/protobuf/proto"
)

// merging decodes one more field of a message.
var merging = proto.UnmarshalOptions{Merge: true}

// UnmarshalTxn is proto.Unmarshal, but answers to puts that are alike and in a row are decoded once, and shared. Those of a batch are all alike, unless
// they have a previous pair: a transaction puts no key twice.
func UnmarshalTxn(b []byte, t *pb.TxnResponse) error {
	proto.Reset(t)
	for len(b) > 0 {
		_, _, n := protowire.ConsumeField(b)
		if n < 0 {
			return protowire.ParseError(n)
		}
		field, before := b[:n], len(t.Responses)
		if err := mergeTxn(field, t); err != nil {
			return err
		}
		b = b[n:]
		if len(t.Responses) > before && t.Responses[before].GetResponsePut() != nil {
			for ; bytes.HasPrefix(b, field); b = b[n:] {
				t.Responses = append(t.Responses, t.Responses[before])
			}
		}
	}
	return nil
}

// mergeTxn decodes a whole field of a transaction's answer.
func mergeTxn(field []byte, t *pb.TxnResponse) error {
	b, isRange := inside(field, tagAnswer)
	if isRange {
		b, isRange = inside(b, tagRange)
	}
	if !isRange {
		return merging.Unmarshal(field, t)
	}
	r := &pb.RangeResponse{}
	t.Responses = append(t.Responses, &pb.ResponseOp{Response: &pb.ResponseOp_ResponseRange{ResponseRange: r}})
	return UnmarshalRange(b, r)
}

// inside returns the message in b, if b is one field with this tag and no more.
func inside(b []byte, tag byte) (_ []byte, ok bool) {
	if len(b) == 0 || b[0] != tag {
		return nil, false
	}
	message, n := protowire.ConsumeBytes(b[1:])
	return message, 1+n == len(b)
}

// UnmarshalRange is proto.Unmarshal, but faster for pairs. Keys and values have memory of their own: who keeps one does not keep others.
func UnmarshalRange(b []byte, r *pb.RangeResponse) error {
	proto.Reset(r)
	for len(b) > 0 {
		_, _, n := protowire.ConsumeField(b)
		if n < 0 {
			return protowire.ParseError(n)
		}
		if kv := pair(b[:n]); kv != nil {
			r.Kvs = append(r.Kvs, kv)
		} else if err := merging.Unmarshal(b[:n], r); err != nil {
			return err
		}
		b = b[n:]
	}
	return nil
}

// The tags on the way from a transaction's answer to the fields of a pair, as etcd's rpc.proto and kv.proto have them. Each is one byte.
const (
	tagAnswer  = 3<<3 | byte(protowire.BytesType)
	tagRange   = 1<<3 | byte(protowire.BytesType)
	tagPair    = 2<<3 | byte(protowire.BytesType)
	tagKey     = 1<<3 | byte(protowire.BytesType)
	tagCreate  = 2<<3 | byte(protowire.VarintType)
	tagMod     = 3<<3 | byte(protowire.VarintType)
	tagVersion = 4<<3 | byte(protowire.VarintType)
	tagValue   = 5<<3 | byte(protowire.BytesType)
	tagLease   = 6<<3 | byte(protowire.VarintType)
)

// pair decodes a whole field of a range's answer. nil: it is no pair, or not a usual one.
func pair(field []byte) *mvccpb.KeyValue {
	b, isPair := inside(field, tagPair)
	if !isPair {
		return nil
	}
	kv := &mvccpb.KeyValue{}
	for len(b) > 0 {
		tag := b[0]
		v, n := protowire.ConsumeVarint(b[1:])
		if n < 0 {
			return nil
		}
		b = b[1+n:]
		switch sized := v <= uint64(len(b)); {
		case tag == tagKey && sized:
			kv.Key, b = bytes.Clone(b[:v]), b[v:]
		case tag == tagValue && sized:
			kv.Value, b = bytes.Clone(b[:v]), b[v:]
		case tag == tagCreate:
			kv.CreateRevision = int64(v)
		case tag == tagMod:
			kv.ModRevision = int64(v)
		case tag == tagVersion:
			kv.Version = int64(v)
		case tag == tagLease:
			kv.Lease = int64(v)
		default:
			return nil
		}
	}
	return kv
}
