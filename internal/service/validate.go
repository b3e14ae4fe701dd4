package service

import (
	"context"
	"errors"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/protobuf/proto"

	"github.com/metaetcd/metaetcd/internal/kv/translate"
)

// Validate returns the error with which etcd rejects a request of any service before
// it checks permissions, and counts that rejection in the metrics. method is a name
// such as "Range". A server calls it before it reads the request itself.
//
// etcd accepts reserved keys, so a user who may not write one must learn that first.
// Validate leaves those keys to the service's methods.
func (s *KV) Validate(ctx context.Context, method string, req proto.Message) (err error) {
	switch r := req.(type) {
	case *pb.RangeRequest:
		if method == "RangeStream" {
			err = translate.ValidateRangeStream(r)
		} else {
			err = translate.ValidateRange(r)
		}
	case *pb.PutRequest:
		err = translate.ValidatePut(r)
	case *pb.DeleteRangeRequest:
		err = translate.ValidateDeleteRange(r)
	case *pb.TxnRequest:
		err = translate.ValidateTxn(r, s.MaxTxnOps)
	}
	if err == nil || errors.Is(err, translate.ErrReservedKey) {
		return nil
	}
	_, request := s.Process.Begin(ctx, method)
	request.End(err)
	return err
}
