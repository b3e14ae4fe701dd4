package server

import (
	"context"
	"fmt"
	"sync/atomic"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	"github.com/metaetcd/metaetcd"
)

// probe checks the metaetcd.Client without contacting any cluster. It creates a
// watcher and returns the header of its first response.
func probe(ctx context.Context, meta *metaetcd.Client) (*pb.ResponseHeader, error) {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	resp, created := <-meta.Watch(ctx, "\x01", clientv3.WithCreatedNotify())
	switch {
	case created && resp.Err() == nil:
		return resp.Header, nil
	case created:
		return nil, resp.Err()
	case ctx.Err() != nil:
		return nil, fmt.Errorf("metaetcd: no member can be watched at the moment: %w", ctx.Err())
	default:
		return nil, errShutDown
	}
}

var errShutDown = status.Error(codes.FailedPrecondition, "metaetcd: the client of the meta cluster has shut down")

// headers supplies headers like the library's for the responses that the server
// builds itself.
type headers struct {
	meta *metaetcd.Client
	last atomic.Pointer[pb.ResponseHeader]
}

// newHeaders takes the first header from Leases, which needs only the
// coordinator and so works while members are unavailable. A probe would take a
// second on a new meta cluster.
func newHeaders(ctx context.Context, meta *metaetcd.Client) (*headers, error) {
	resp, err := meta.Leases(ctx)
	if err != nil {
		return nil, err
	}
	h := &headers{meta: meta}
	h.last.Store(resp.ResponseHeader)
	return h, nil
}

// headerTimeout limits the wait for a client that has no merged log because it
// is reopening.
const headerTimeout = time.Second

// now returns a current header, or the last one if none is available.
func (h *headers) now(ctx context.Context) *pb.ResponseHeader {
	ctx, cancel := context.WithTimeout(ctx, headerTimeout)
	defer cancel()
	if header, err := probe(ctx, h.meta); err == nil {
		h.last.Store(header)
	}
	return proto.CloneOf(h.last.Load())
}
