package server

import (
	"google.golang.org/grpc"
	"google.golang.org/grpc/status"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/metaetcd/metaetcd/internal/fair"
)

const (
	// rangeStreamBytes is about what a range stream holds while it reads a chunk.
	rangeStreamBytes = 2 << 20
	minRangeStreams  = 16
)

// rangeStreams limits the range streams that run at once. Each has read its next
// chunk before streamBudget can make it wait.
type rangeStreams struct {
	library fair.Process
	running *fair.Shares
}

func newRangeStreams(bytes int64, library fair.Process) rangeStreams {
	return rangeStreams{library, fair.NewShares(max(bytes/rangeStreamBytes, minRangeStreams), library.Meter("range-streams"))}
}

func (r rangeStreams) stream(srv any, ss grpc.ServerStream, info *grpc.StreamServerInfo, handler grpc.StreamHandler) error {
	if info.FullMethod != pb.KV_RangeStream_FullMethodName {
		return handler(srv, ss)
	}
	s := &rangeStream{ServerStream: ss, limit: r}
	defer s.share.Release()
	return handler(srv, s)
}

type rangeStream struct {
	grpc.ServerStream
	limit rangeStreams
	share fair.Share
}

// RecvMsg returns the stream's only request once it may run.
func (s *rangeStream) RecvMsg(m any) (err error) {
	if err := s.ServerStream.RecvMsg(m); err != nil {
		return err
	}
	ctx := s.Context()
	req, _ := m.(*pb.RangeRequest)
	s.share, err = s.limit.running.Acquire(ctx, fair.FlowOf(ctx, s.limit.library.MembersOf(req)), 1)
	return status.FromContextError(err).Err()
}
