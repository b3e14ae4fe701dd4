package server

import (
	"bufio"
	"context"
	"net/http"

	"google.golang.org/genproto/googleapis/api/httpbody"
	"google.golang.org/protobuf/encoding/protojson"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
)

// This file writes the gateway's responses that may contain any number of keys. The
// gateway would encode each into one buffer, which takes several times its size.

// etcdJSON encodes a response as etcd's gateway does.
var etcdJSON = protojson.MarshalOptions{UseProtoNames: true}

func hasManyKeys(resp proto.Message) bool {
	switch resp.(type) {
	case *pb.RangeResponse, *pb.TxnResponse, *pb.DeleteRangeResponse:
		return true
	}
	return false
}

// writeManyKeys is a response option of the gateway. It writes resp, or the list that
// listBudget.hold has handed over in its place.
func writeManyKeys(_ context.Context, w http.ResponseWriter, resp proto.Message) error {
	if !hasManyKeys(resp) {
		return nil
	}
	if to, ok := w.(*gatewayResponse); ok && len(to.list) > 0 {
		resp = <-to.list
	}
	out := bufio.NewWriter(w)
	if err := writeJSON(out, resp.ProtoReflect()); err == nil {
		_ = out.Flush()
	}
	return nil // Only a write can fail, and the client has then left.
}

// omitManyKeys is the gateway's response rewriter. It leaves nothing to send of a
// response that writeManyKeys has written.
func omitManyKeys(_ context.Context, resp proto.Message) (any, error) {
	if hasManyKeys(resp) {
		return &httpbody.HttpBody{}, nil
	}
	return resp, nil
}

// writeJSON writes m like etcdJSON, but encodes the messages within a large one
// separately. out keeps its first error, so the last write reports any.
func writeJSON(out *bufio.Writer, m protoreflect.Message) error {
	if proto.Size(m.Interface()) <= smallMessage {
		text, err := etcdJSON.Marshal(m.Interface())
		if err == nil {
			_, err = out.Write(text)
		}
		return err
	}
	separator := byte('{')
	fields := m.Descriptor().Fields()
	for i := range fields.Len() {
		field := fields.Get(i)
		if !m.Has(field) {
			continue
		}
		_ = out.WriteByte(separator)
		separator = ','
		if err := writeField(out, m, field); err != nil {
			return err
		}
	}
	return out.WriteByte('}')
}

// writeField writes the name and the value of a field that is set.
func writeField(out *bufio.Writer, m protoreflect.Message, field protoreflect.FieldDescriptor) error {
	if field.Message() == nil {
		alone := m.New()
		alone.Set(field, m.Get(field))
		text, err := etcdJSON.Marshal(alone.Interface())
		if err == nil {
			_, err = out.Write(text[1 : len(text)-1]) // without the braces
		}
		return err
	}
	_, _ = out.WriteString(`"` + field.TextName() + `":`)
	if !field.IsList() {
		return writeJSON(out, m.Get(field).Message())
	}
	separator := byte('[')
	list := m.Get(field).List()
	for i := range list.Len() {
		_ = out.WriteByte(separator)
		separator = ','
		if err := writeJSON(out, list.Get(i).Message()); err != nil {
			return err
		}
	}
	return out.WriteByte(']')
}
