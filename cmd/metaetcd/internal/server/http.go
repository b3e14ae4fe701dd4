package server

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"math"
	"net/http"
	"strings"
	"sync"
	"time"

	"github.com/grpc-ecosystem/grpc-gateway/v2/runtime"
	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/promhttp"
	"github.com/tmc/grpc-websocket-proxy/wsproxy"
	"google.golang.org/grpc"
	"google.golang.org/protobuf/encoding/protojson"

	etcdgw "go.etcd.io/etcd/api/v3/etcdserverpb/gw"
	"go.etcd.io/etcd/api/v3/version"
	"go.etcd.io/etcd/pkg/v3/debugutil"
	electiongw "go.etcd.io/etcd/server/v3/etcdserver/api/v3election/v3electionpb/gw"
	lockgw "go.etcd.io/etcd/server/v3/etcdserver/api/v3lock/v3lockpb/gw"

	"github.com/metaetcd/metaetcd"
	"github.com/metaetcd/metaetcd/cmd/metaetcd/internal/buildinfo"
)

// gateway returns etcd's JSON gateway for the gRPC server behind conn.
func gateway(ctx context.Context, conn *grpc.ClientConn) (http.Handler, error) {
	mux := runtime.NewServeMux(runtime.WithMarshalerOption(runtime.MIMEWildcard, &runtime.HTTPBodyMarshaler{Marshaler: &runtime.JSONPb{
		MarshalOptions:   protojson.MarshalOptions{UseProtoNames: true},
		UnmarshalOptions: protojson.UnmarshalOptions{DiscardUnknown: true},
	}}))
	for _, register := range []func(context.Context, *runtime.ServeMux, *grpc.ClientConn) error{
		etcdgw.RegisterKVHandler, etcdgw.RegisterWatchHandler, etcdgw.RegisterLeaseHandler, etcdgw.RegisterClusterHandler,
		etcdgw.RegisterMaintenanceHandler, etcdgw.RegisterAuthHandler, lockgw.RegisterLockHandler, electiongw.RegisterElectionHandler,
	} {
		if err := register(ctx, mux, conn); err != nil {
			return nil, err
		}
	}
	post := func(_, outgoing *http.Request) *http.Request { // websockets begin with a GET
		outgoing.Method = http.MethodPost
		return outgoing
	}
	return wsproxy.WebsocketProxy(mux, wsproxy.WithRequestMutator(post), wsproxy.WithMaxRespBodyBufferSize(math.MaxInt32)), nil
}

// httpHandlers returns the HTTP endpoints other than the gateway.
func httpHandlers(meta *metaetcd.Client, metrics prometheus.Gatherer, pprof bool) *http.ServeMux {
	mux := http.NewServeMux()
	all := &clusterHealth{meta: meta}
	alive := func(ctx context.Context) error {
		// ignores unavailable clusters, which affect all servers alike
		ctx, cancel := context.WithTimeout(ctx, surveyTimeout)
		defer cancel()
		_, err := probe(ctx, meta)
		return err
	}
	mux.HandleFunc("GET /health", func(w http.ResponseWriter, r *http.Request) {
		check := all.check
		if r.URL.Query().Get("serializable") == "true" {
			check = alive
		}
		serveHealth(w, check(r.Context()))
	})
	for _, path := range []string{"GET /livez", "GET /readyz"} {
		mux.HandleFunc(path, func(w http.ResponseWriter, r *http.Request) {
			if err := alive(r.Context()); err != nil {
				http.Error(w, oneLine(err), http.StatusServiceUnavailable)
				return
			}
			fmt.Fprintln(w, "ok")
		})
	}
	mux.HandleFunc("GET /version", serveVersion)
	mux.Handle("GET /metrics", promhttp.HandlerFor(metrics, promhttp.HandlerOpts{}))
	if pprof {
		for path, handler := range debugutil.PProfHandlers() {
			mux.Handle(path, handler)
		}
	}
	return mux
}

func serveHealth(w http.ResponseWriter, err error) {
	body := struct {
		Health string `json:"health"`
		Reason string `json:"reason"`
	}{Health: "true"}
	w.Header().Set("Content-Type", "application/json")
	if err != nil {
		body.Health, body.Reason = "false", oneLine(err)
		w.WriteHeader(http.StatusServiceUnavailable)
	}
	_ = json.NewEncoder(w).Encode(body)
}

func serveVersion(w http.ResponseWriter, _ *http.Request) {
	minor := version.Cluster(version.Version) + ".0"
	w.Header().Set("Content-Type", "application/json")
	_ = json.NewEncoder(w).Encode(struct {
		version.Versions
		MetaEtcd string `json:"metaetcd"`
	}{version.Versions{Server: version.Version, Cluster: minor, Storage: minor}, Version()})
}

// Version returns the version of this binary.
func Version() string { return buildinfo.Version() }

// clusterHealth checks all clusters, and caches the result for a second.
type clusterHealth struct {
	meta *metaetcd.Client

	mu   sync.Mutex
	at   time.Time
	last error
}

func (h *clusterHealth) check(ctx context.Context) error {
	h.mu.Lock()
	defer h.mu.Unlock()
	if time.Since(h.at) < time.Second {
		return h.last
	}
	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), surveyTimeout) // other callers share the result
	defer cancel()
	if h.last = h.meta.Health(ctx); errors.Is(h.last, metaetcd.ErrOutdatedServer) {
		h.last = nil // only a warning, which is logged
	}
	h.at = time.Now()
	return h.last
}

func oneLine(err error) string { return strings.ReplaceAll(strings.TrimSpace(err.Error()), "\n", "; ") }
