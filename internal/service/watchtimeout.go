package service

import (
	"context"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/metaetcd/metaetcd/internal/engine"
	"github.com/metaetcd/metaetcd/internal/keyspace"
	"github.com/metaetcd/metaetcd/internal/syncutil"
)

// timeoutPollInterval is how often a watch stream that has outlived its version of
// the topology checks the members of its watchers.
const timeoutPollInterval = 100 * time.Millisecond

// timeoutWatchServer is a Watch service whose streams fail once one of the
// members has been unavailable for Config.AwayTimeout.
type timeoutWatchServer struct {
	pb.UnsafeWatchServer
	service *Watch
	version int64
	members []int
}

// Watch implements pb.WatchServer.
func (s *timeoutWatchServer) Watch(stream pb.Watch_WatchServer) error {
	return s.service.Errors.OfRequest(stream.Context(), watchWithTimeout(s.service.Process, stream, s.version, s.members))
}

// watchWithTimeout serves a stream that fails once a member that it needs has been
// unavailable for AwayTimeout. Its watchers need the given members in that version of
// the topology.
func watchWithTimeout(p *engine.Process, stream pb.Watch_WatchServer, version int64, members []int) error {
	ctx, cancel := context.WithCancelCause(stream.Context())
	s := &observedStream{Watch_WatchServer: stream, ctx: ctx, uniform: p.Now().Record().Version() == version}
	var checking sync.WaitGroup
	defer checking.Wait()
	defer cancel(nil)
	checking.Go(func() {
		if e := p.Now(); e.Record().Version() == version {
			within, done := e.WithMembersTimeout(ctx, members)
			_ = syncutil.Await(within, e.Stopper.Context().Done())
			if err := done(within.Err()); err != nil {
				cancel(err)
			}
		}
		for syncutil.Pause(ctx, timeoutPollInterval) == nil {
			if err := timedOut(p.Now(), s.ranges); err != nil { //nolint:contextcheck // it does not wait
				cancel(err)
			}
		}
	})
	err := p.Watch(s)
	if err != nil && ctx.Err() != nil && stream.Context().Err() == nil {
		return context.Cause(ctx)
	}
	return err
}

// timedOut returns the error of a member that some ranges need and that has been
// unavailable for AwayTimeout, or nil.
func timedOut(e *engine.Engine, ranges func() []keyspace.Range) error {
	for i, m := range e.Members {
		needs := func(r keyspace.Range) bool { return slices.Contains(e.Reads.MembersOf(r.Key, r.End), i) }
		if err := context.Cause(m.TimeoutContext()); err != nil && slices.ContainsFunc(ranges(), needs) {
			return err
		}
	}
	return nil
}

// observedStream is a watch stream with another context. It implements
// watch.Observer.
type observedStream struct {
	pb.Watch_WatchServer
	ctx      context.Context
	uniform  bool
	observed atomic.Pointer[func() []keyspace.Range]
}

// Context implements grpc.ServerStream.
func (s *observedStream) Context() context.Context { return s.ctx }

// Observe implements watch.Observer.
func (s *observedStream) Observe(ranges func() []keyspace.Range) { s.observed.Store(&ranges) }

// Uniform implements watch.Observer.
func (s *observedStream) Uniform() bool { return s.uniform }

func (s *observedStream) ranges() []keyspace.Range {
	if ranges := s.observed.Load(); ranges != nil {
		return (*ranges)()
	}
	return nil
}
