package etcdfake

import (
	"context"
	"errors"
	"io"
	"math"
	"math/rand/v2"
	"net"
	"slices"
	"sync"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
	"google.golang.org/grpc"
	"google.golang.org/grpc/test/bufconn"

	"github.com/metaetcd/metaetcd/internal/keyspace"
)

// Dial returns a real client, connected to the server by gRPC over an in-memory
// pipe, and a function that closes both ends. It serves KV, Watch, Lease and
// Maintenance.Status. Leases never expire. Everything runs in the caller's
// synctest bubble, if there is one.
//
// Dial turns on KeepHistory. If via is not nil, it intercepts KV requests on
// the server's side.
func (s *Server) Dial(via Interceptor, opts ...grpc.DialOption) (*clientv3.Client, func(), error) {
	dial, stop := s.listen(via, &leaseServer{s: s})
	cli, err := clientv3.New(clientv3.Config{
		Endpoints: []string{"http://fake"}, Logger: zap.NewNop(),
		DialOptions: append(opts, grpc.WithContextDialer(dial)),
	})
	if err != nil {
		stop()
		return nil, nil, err
	}
	return cli, func() {
		_ = cli.Close()
		stop()
	}, nil
}

// listen serves s on an in-memory pipe until stop is called.
func (s *Server) listen(
	via Interceptor, leases *leaseServer,
) (dial func(context.Context, string) (net.Conn, error), stop func()) {
	pipe := bufconn.Listen(1 << 20)
	return func(ctx context.Context, _ string) (net.Conn, error) {
		dialMu.Lock()
		defer dialMu.Unlock()
		conn, err := pipe.DialContext(ctx)
		return addressedConn{conn, &net.TCPAddr{}}, err
	}, s.serve(pipe, via, leases)
}

// Serve serves what Dial does on a listener, until stop is called.
func (s *Server) Serve(l net.Listener, via Interceptor) (stop func()) {
	return s.serve(l, via, &leaseServer{s: s})
}

func (s *Server) serve(l net.Listener, via Interceptor, leases *leaseServer) (stop func()) {
	s.KeepHistory()
	server := grpc.NewServer()
	pb.RegisterKVServer(server, &kvServer{kv: client{s: s, via: via}})
	pb.RegisterWatchServer(server, s.WatchServer())
	pb.RegisterLeaseServer(server, leases)
	pb.RegisterMaintenanceServer(server, &maintenanceServer{s: s})
	var serving sync.WaitGroup
	serving.Go(func() { _ = server.Serve(l) })
	return func() {
		server.Stop()
		serving.Wait()
	}
}

// addressedConn has a local address of its own, like a real connection.
type addressedConn struct {
	net.Conn
	local net.Addr
}

func (c addressedConn) LocalAddr() net.Addr { return c.local }

// dialMu serializes dialing. A new pipe has timers that fire immediately, and
// the race detector may crash if two goroutines of a synctest bubble create
// such timers concurrently: https://go.dev/issue/78156.
var dialMu sync.Mutex

type kvServer struct {
	pb.UnimplementedKVServer
	kv client
}

func (k *kvServer) Range(ctx context.Context, r *pb.RangeRequest) (*pb.RangeResponse, error) {
	return k.kv.Range(ctx, r)
}

func (k *kvServer) Put(ctx context.Context, r *pb.PutRequest) (*pb.PutResponse, error) {
	return k.kv.Put(ctx, r)
}

func (k *kvServer) DeleteRange(ctx context.Context, r *pb.DeleteRangeRequest) (*pb.DeleteRangeResponse, error) {
	return k.kv.DeleteRange(ctx, r)
}

func (k *kvServer) Txn(ctx context.Context, r *pb.TxnRequest) (*pb.TxnResponse, error) {
	return k.kv.Txn(ctx, r)
}

func (k *kvServer) Compact(ctx context.Context, r *pb.CompactionRequest) (*pb.CompactionResponse, error) {
	return k.kv.Compact(ctx, r)
}

// WatchServer returns the server's Watch service and turns on KeepHistory.
func (s *Server) WatchServer() pb.WatchServer {
	s.KeepHistory()
	return &watchServer{s: s}
}

// watchServer implements the Watch service. It supports ranges, PrevKv and
// filters, and sends one response per revision. It responds to a progress
// request only if every watcher of the stream has caught up.
type watchServer struct {
	pb.UnimplementedWatchServer
	s *Server
}

// watcher is one watch on a stream.
type watcher struct {
	*pb.WatchCreateRequest
	next int64 // next revision to send
}

func (w *watchServer) Watch(stream pb.Watch_WatchServer) error {
	if _, err := w.s.since(math.MaxInt64); err != nil {
		return err // the server is down
	}
	ctx, cancel := context.WithCancelCause(stream.Context())
	defer cancel(nil)
	requests := make(chan *pb.WatchRequest)
	go func() { // exits when the stream ends
		for {
			r, err := stream.Recv()
			if errors.Is(err, io.EOF) {
				err = nil
			}
			if r == nil {
				cancel(err)
				return
			}
			select {
			case requests <- r:
			case <-ctx.Done():
				return
			}
		}
	}()
	var watches []*watcher
	for {
		more := w.s.changed()
		for _, o := range watches {
			if err := w.catchUp(stream, o); err != nil {
				return err
			}
		}
		watches = slices.DeleteFunc(watches, func(o *watcher) bool { return o.next == 0 })
		select {
		case <-ctx.Done():
			return context.Cause(ctx)
		case <-more:
		case r := <-requests:
			var resp *pb.WatchResponse
			switch u := r.RequestUnion.(type) {
			case *pb.WatchRequest_CreateRequest:
				o := &watcher{u.CreateRequest, u.CreateRequest.StartRevision}
				resp = &pb.WatchResponse{Header: w.header(), WatchId: o.WatchId, Created: true}
				if o.next == 0 {
					o.next = resp.Header.Revision + 1
				}
				watches = append(watches, o)
			case *pb.WatchRequest_CancelRequest:
				watches = slices.DeleteFunc(watches, func(o *watcher) bool {
					return o.WatchId == u.CancelRequest.WatchId
				})
				resp = &pb.WatchResponse{Header: w.header(), WatchId: u.CancelRequest.WatchId, Canceled: true}
			case *pb.WatchRequest_ProgressRequest:
				resp = &pb.WatchResponse{Header: w.header(), WatchId: clientv3.InvalidWatchID}
				if slices.ContainsFunc(watches, func(o *watcher) bool { return o.next <= resp.Header.Revision }) {
					continue // etcd also ignores the request while a watcher lags
				}
			}
			if err := stream.Send(resp); err != nil {
				return err
			}
		}
	}
}

func (w *watchServer) header() *pb.ResponseHeader {
	w.s.mu.Lock()
	defer w.s.mu.Unlock()
	return w.s.header()
}

// catchUp sends o the events that it has not received. If they are compacted,
// it cancels the watch and sets o.next to 0.
func (w *watchServer) catchUp(stream pb.Watch_WatchServer, o *watcher) error {
	found, err := w.s.since(o.next)
	if errors.Is(err, rpctypes.ErrGRPCCompacted) {
		o.next = 0
		return stream.Send(&pb.WatchResponse{
			Header:          w.header(),
			WatchId:         o.WatchId,
			Canceled:        true,
			CompactRevision: w.s.oldest(),
		})
	}
	if err != nil {
		return err
	}
	for _, rev := range found {
		o.next = rev.after.rev + 1
		resp := &pb.WatchResponse{
			Header:  w.header(),
			WatchId: o.WatchId,
			Events:  filterEvents(o.WatchCreateRequest, rev.events),
		}
		resp.Header.Revision = rev.after.rev
		if len(resp.Events) == 0 {
			continue
		}
		if err := stream.Send(resp); err != nil {
			return err
		}
	}
	return nil
}

// filterEvents returns the events that match r's range and filters.
func filterEvents(r *pb.WatchCreateRequest, events []*mvccpb.Event) (out []*mvccpb.Event) {
	in := keyspace.RangeOf(r.Key, r.RangeEnd)
	for _, ev := range events {
		left := false
		for _, f := range r.Filters {
			left = left || (f == pb.WatchCreateRequest_NODELETE) == (ev.Type == mvccpb.Event_DELETE)
		}
		if left || !in.Contains(ev.Kv.Key) {
			continue
		}
		if !r.PrevKv {
			ev = &mvccpb.Event{Type: ev.Type, Kv: ev.Kv}
		}
		out = append(out, ev)
	}
	return out
}

// maintenanceServer reports the server's version and its NOSPACE alarm.
type maintenanceServer struct {
	pb.UnimplementedMaintenanceServer
	s *Server
}

func (m *maintenanceServer) Status(context.Context, *pb.StatusRequest) (*pb.StatusResponse, error) {
	version, _ := m.s.version.Load().(string)
	m.s.mu.Lock()
	defer m.s.mu.Unlock()
	resp := &pb.StatusResponse{Header: m.s.header(), Version: version, DbSize: m.s.DBSize.Load(), DbSizeQuota: m.s.Quota.Load()}
	if m.s.full {
		resp.Errors = []string{(&pb.AlarmMember{Alarm: pb.AlarmType_NOSPACE}).String()}
	}
	return resp, nil
}

// Alarm lists the alarms, whatever the action.
func (m *maintenanceServer) Alarm(context.Context, *pb.AlarmRequest) (*pb.AlarmResponse, error) {
	m.s.mu.Lock()
	defer m.s.mu.Unlock()
	resp := &pb.AlarmResponse{Header: m.s.header()}
	if m.s.full {
		resp.Alarms = []*pb.AlarmMember{{Alarm: pb.AlarmType_NOSPACE}}
	}
	return resp, nil
}

// leaseServer implements the Lease service. Its leases never expire.
type leaseServer struct {
	pb.UnimplementedLeaseServer
	s   *Server
	ttl sync.Map // by lease ID
}

func (l *leaseServer) LeaseGrant(_ context.Context, r *pb.LeaseGrantRequest) (*pb.LeaseGrantResponse, error) {
	if r.ID == 0 {
		r.ID = rand.Int64N(math.MaxInt64) + 1 // unseeded: any unused ID will do
	}
	if _, exists := l.ttl.LoadOrStore(r.ID, r.TTL); exists {
		return nil, rpctypes.ErrGRPCLeaseExist
	}
	l.s.Grant(r.ID)
	return &pb.LeaseGrantResponse{ID: r.ID, TTL: r.TTL}, nil
}

func (l *leaseServer) LeaseRevoke(_ context.Context, r *pb.LeaseRevokeRequest) (*pb.LeaseRevokeResponse, error) {
	l.ttl.Delete(r.ID)
	if !l.s.Expire(r.ID) {
		return nil, rpctypes.ErrGRPCLeaseNotFound
	}
	return &pb.LeaseRevokeResponse{}, nil
}

func (l *leaseServer) LeaseLeases(context.Context, *pb.LeaseLeasesRequest) (*pb.LeaseLeasesResponse, error) {
	resp := &pb.LeaseLeasesResponse{}
	l.ttl.Range(func(id, _ any) bool {
		resp.Leases = append(resp.Leases, &pb.LeaseStatus{ID: id.(int64)})
		return true
	})
	return resp, nil
}

func (l *leaseServer) LeaseTimeToLive(
	_ context.Context, r *pb.LeaseTimeToLiveRequest,
) (*pb.LeaseTimeToLiveResponse, error) {
	ttl, exists := l.ttl.Load(r.ID)
	if !exists {
		return &pb.LeaseTimeToLiveResponse{ID: r.ID, TTL: -1}, nil
	}
	return &pb.LeaseTimeToLiveResponse{ID: r.ID, TTL: ttl.(int64), GrantedTTL: ttl.(int64)}, nil
}

// LeaseKeepAlive responds to renewals in order. An unknown lease gets a TTL of
// 0.
func (l *leaseServer) LeaseKeepAlive(stream pb.Lease_LeaseKeepAliveServer) error {
	for {
		r, err := stream.Recv()
		if errors.Is(err, io.EOF) {
			return nil
		}
		if err != nil {
			return err
		}
		resp := &pb.LeaseKeepAliveResponse{ID: r.ID}
		if ttl, exists := l.ttl.Load(r.ID); exists {
			resp.TTL = ttl.(int64)
		}
		if err := stream.Send(resp); err != nil {
			return err
		}
	}
}
