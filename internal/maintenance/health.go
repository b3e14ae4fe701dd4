package maintenance

import (
	"context"
	"sync"
	"time"

	"google.golang.org/grpc/health"
	"google.golang.org/grpc/health/grpc_health_v1"

	"github.com/metaetcd/metaetcd/internal/syncutil"
)

// healthInterval is the time between two checks for a client that watches the health.
const healthInterval = time.Second

// Health is gRPC's health service. It checks the clusters only while a client asks.
type Health struct {
	*health.Server
	service *Service
}

// NewHealth returns the health service of s.
func NewHealth(s *Service) *Health { return &Health{Server: health.NewServer(), service: s} }

// Check implements grpc_health_v1.HealthServer.
func (h *Health) Check(ctx context.Context, r *grpc_health_v1.HealthCheckRequest) (*grpc_health_v1.HealthCheckResponse, error) {
	h.refresh(ctx)
	return h.Server.Check(ctx, r)
}

// List implements grpc_health_v1.HealthServer.
func (h *Health) List(ctx context.Context, r *grpc_health_v1.HealthListRequest) (*grpc_health_v1.HealthListResponse, error) {
	h.refresh(ctx)
	return h.Server.List(ctx, r)
}

// Watch implements grpc_health_v1.HealthServer.
func (h *Health) Watch(r *grpc_health_v1.HealthCheckRequest, stream grpc_health_v1.Health_WatchServer) error {
	ctx, cancel := context.WithCancel(stream.Context())
	var refreshing sync.WaitGroup
	defer refreshing.Wait()
	defer cancel()
	h.refresh(ctx)
	refreshing.Go(func() {
		for syncutil.Pause(ctx, healthInterval) == nil {
			h.refresh(ctx)
		}
	})
	return h.Server.Watch(r, stream)
}

// refresh updates the status. It has no effect after Shutdown.
func (h *Health) refresh(ctx context.Context) {
	status := grpc_health_v1.HealthCheckResponse_NOT_SERVING
	if h.service.Err() == nil && h.service.isUp(ctx) {
		status = grpc_health_v1.HealthCheckResponse_SERVING
	}
	h.SetServingStatus("", status)
}
