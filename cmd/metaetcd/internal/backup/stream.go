package backup

import (
	"context"
	"errors"
	"fmt"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/grpc"

	"github.com/metaetcd/metaetcd"
	"github.com/metaetcd/metaetcd/internal/bridge"
	"github.com/metaetcd/metaetcd/internal/format"
)

// stream is a watch of all keys. It uses the Watch service directly, because
// clientv3 buffers without limit while its caller waits for a slow target.
type stream struct {
	requestProgress func()
	cancel          context.CancelFunc
	responses       chan *pb.WatchResponse // closed once err is set
	err             error
}

// openStream watches the revisions after one.
func openStream(ctx context.Context, meta *metaetcd.Client, after int64) (*stream, error) {
	var services registrar
	meta.Register(&services)
	ctx, cancel := context.WithCancel(ctx)
	watch, err := bridge.WatchClient(services.watch).Watch(ctx)
	if err != nil {
		cancel()
		return nil, err
	}
	send := func(req *pb.WatchRequest) { _ = watch.Send(req) } // Recv reports an error with its cause
	s := &stream{cancel: cancel, responses: make(chan *pb.WatchResponse)}
	s.requestProgress = func() {
		send(&pb.WatchRequest{RequestUnion: &pb.WatchRequest_ProgressRequest{ProgressRequest: &pb.WatchProgressRequest{}}})
	}
	all := &pb.WatchCreateRequest{Key: []byte(format.FirstUserKey), RangeEnd: []byte{0}, StartRevision: after + 1}
	send(&pb.WatchRequest{RequestUnion: &pb.WatchRequest_CreateRequest{CreateRequest: all}})
	go func() {
		defer close(s.responses)
		s.err = fmt.Errorf("watching the keys: %w", s.receive(ctx, watch))
	}()
	return s, nil
}

func (s *stream) receive(ctx context.Context, watch pb.Watch_WatchClient) error {
	for {
		resp, err := watch.Recv()
		switch {
		case err != nil:
			return err
		case resp.CompactRevision != 0:
			return rpctypes.ErrCompacted
		case resp.Canceled:
			return errors.New(resp.CancelReason)
		case resp.Created: // its revision says nothing about the events
			continue
		}
		if err := s.deliver(ctx, resp); err != nil {
			return err
		}
	}
}

func (s *stream) deliver(ctx context.Context, resp *pb.WatchResponse) error {
	select {
	case s.responses <- resp:
		return nil
	case <-ctx.Done():
		return ctx.Err()
	}
}

func (s *stream) close() {
	s.cancel()
	for open := true; open; {
		_, open = <-s.responses
	}
}

// registrar receives a client's Watch and Lease services.
type registrar struct {
	watch pb.WatchServer
	lease pb.LeaseServer
}

// RegisterService implements grpc.ServiceRegistrar.
func (r *registrar) RegisterService(_ *grpc.ServiceDesc, service any) {
	if watch, ok := service.(pb.WatchServer); ok {
		r.watch = watch
	}
	if lease, ok := service.(pb.LeaseServer); ok {
		r.lease = lease
	}
}
