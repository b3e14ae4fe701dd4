package server

import (
	"context"
	"errors"
	"net/http"
	"strings"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"go.uber.org/zap"
)

// startTimeout is how long a client waits for a server that is starting. Most
// starts take less, so a script may use a server as soon as it has run it.
const startTimeout = 10 * time.Second

var errStarting = errors.New("metaetcd: the server is waiting for its clusters; its log names them")

// AnswerProbes serves /metrics and the health endpoints on the ports while the
// caller opens the meta cluster. The server is alive, but not ready. Afterwards,
// pass the ports to New, or close them.
func (o *Options) AnswerProbes(ctx context.Context, ports *Ports, metrics prometheus.Gatherer, lg *zap.Logger) {
	ports.frontend = o.newFrontend(ctx, ports, metrics, lg)
}

// awaitStart waits until the frontend has its services.
func (f *frontend) awaitStart() error {
	if f.isStarted() {
		return nil
	}
	select {
	case <-f.started:
		return nil
	case <-time.After(startTimeout):
	case <-f.running.Done():
	}
	return errStarting
}

func (f *frontend) isStarted() bool {
	select {
	case <-f.started:
		return true
	default:
		return false
	}
}

// handlerOf returns the handler of a port. probes stands in for the monitoring
// endpoints until the start.
func (f *frontend) handlerOf(o *Options, r role, probes http.Handler) http.Handler {
	awaiting := http.HandlerFunc(func(w http.ResponseWriter, req *http.Request) {
		if err := f.awaitStart(); err != nil {
			http.Error(w, err.Error(), http.StatusServiceUnavailable)
			return
		}
		f.handlers[r].ServeHTTP(w, req)
	})
	starting := probes
	if r != metricsOnly {
		starting = o.endpoints(awaiting, probes)
	}
	return http.HandlerFunc(func(w http.ResponseWriter, req *http.Request) {
		if f.isStarted() || isGRPC(req) && r == grpcAndHTTP {
			awaiting(w, req)
		} else {
			starting.ServeHTTP(w, req)
		}
	})
}

// startingProbes returns the monitoring endpoints of a server that is starting.
func startingProbes(ctx context.Context, metrics prometheus.Gatherer, lg *zap.Logger) http.Handler {
	waiting := func(context.Context) error { return errStarting }
	alive := func(context.Context) error { return nil }
	probes := monitoring(&checks{ctx: ctx, alive: alive, coordinator: waiting, clusters: waiting, clientTLS: alive}, metrics, lg)
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if strings.HasPrefix(r.URL.Path, "/readyz") { // whichever checks it excludes
			http.Error(w, errStarting.Error(), http.StatusServiceUnavailable)
		} else {
			probes.ServeHTTP(w, r)
		}
	})
}
