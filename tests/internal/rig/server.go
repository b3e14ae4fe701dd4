// Package rig starts etcd servers for benchmarks, in this process or in their
// own, and opens them as a plain etcd or as a meta cluster.
package rig

import (
	"cmp"
	"context"
	"errors"
	"flag"
	"fmt"
	"net/url"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/server/v3/embed"
	"google.golang.org/grpc"

	"github.com/metaetcd/metaetcd/internal/etcd/request"
)

const (
	startTimeout = 30 * time.Second
	quotaBytes   = 8 << 30
)

// ServerConfig describes an etcd server. By default, it is the only one of its cluster.
type ServerConfig struct {
	Name      string
	Dir       string // the server's own data directory
	MaxTxnOps uint   `json:",omitempty"` // --max-txn-ops; 0: etcd's default
	// Listen is the host:port for clients; empty: a free port of 127.0.0.1.
	Listen string `json:",omitempty"`
	// Cgroup is the directory of an optional control group that the server
	// joins before it uses the disk. It requires a separate process.
	Cgroup string `json:",omitempty"`
	// CommitDelay is added to each write, as by a slower disk.
	CommitDelay time.Duration `json:",omitempty"`
	// SyncDelay is added to each fdatasync. It requires a separate process, and strace.
	SyncDelay time.Duration `json:",omitempty"`
	// Flags are further flags of etcd, such as --backend-batch-interval=1s.
	Flags []string `json:",omitempty"`
	// Replica makes it one of several servers, which must be started together.
	Replica *Replica `json:",omitempty"`
}

// Server is a running etcd with default settings: it syncs every
// write to disk.
type Server struct {
	Endpoint string // host:port for clients
	PID      int    // 0 if the server runs in this process
	http     string // the host:port of its metrics, if that is not Endpoint
	stop     func() error
}

// Stop ends the server and leaves its data.
func (s *Server) Stop() error { return s.stop() }

// Embed starts a server in this process and waits until it serves.
func Embed(cfg ServerConfig) (*Server, error) {
	if cfg.Cgroup != "" || cfg.SyncDelay > 0 {
		return nil, errors.New("a server in this process cannot have a control group or slow syncs of its own")
	}
	loopback := url.URL{Scheme: "http", Host: "127.0.0.1:0"}
	ec := embed.NewConfig()
	ec.QuotaBackendBytes = quotaBytes // A flag may change it.
	if len(cfg.Flags) > 0 {
		flags := flag.NewFlagSet("etcd", flag.ContinueOnError)
		ec.AddFlags(flags)
		if err := ParseArgs(flags, cfg.Flags); err != nil {
			return nil, err
		}
	}
	ec.Name = cfg.Name
	ec.Dir = cfg.Dir
	ec.ListenClientUrls = []url.URL{{Scheme: "http", Host: cmp.Or(cfg.Listen, loopback.Host)}}
	ec.AdvertiseClientUrls = []url.URL{loopback}
	ec.ListenPeerUrls = []url.URL{loopback}
	ec.AdvertisePeerUrls = []url.URL{loopback}
	ec.InitialCluster = cfg.Name + "=" + loopback.String()
	ec.InitialClusterToken = cfg.Dir // makes the cluster ids differ
	ec.EnableGRPCGateway = false
	if cfg.MaxTxnOps > 0 {
		ec.MaxTxnOps = cfg.MaxTxnOps
	}
	if cfg.CommitDelay > 0 {
		ec.GRPCAdditionalServerOptions = []grpc.ServerOption{grpc.ChainUnaryInterceptor(delayWrites(cfg.CommitDelay))}
	}
	ec.LogLevel = "panic" // only what ends the process
	if cfg.Replica != nil {
		cfg.Replica.configure(ec)
	}

	etcd, err := embed.StartEtcd(ec)
	if err != nil {
		return nil, fmt.Errorf("start etcd %s: %w", cfg.Name, err)
	}
	select {
	case <-etcd.Server.ReadyNotify():
	case err := <-etcd.Err():
		etcd.Close()
		return nil, fmt.Errorf("start etcd %s: %w", cfg.Name, err)
	case <-time.After(startTimeout):
		etcd.Close()
		return nil, fmt.Errorf("start etcd %s: not ready after %s", cfg.Name, startTimeout)
	}
	stop := func() error { etcd.Close(); return nil }
	if cfg.Replica != nil { // etcd.Clients has both of its ports, in any order
		return &Server{Endpoint: cfg.Listen, http: cfg.Replica.HTTP, stop: stop}, nil
	}
	return &Server{Endpoint: etcd.Clients[0].Addr().String(), stop: stop}, nil
}

// delayWrites returns an interceptor that holds back the requests that write.
func delayWrites(d time.Duration) grpc.UnaryServerInterceptor {
	return func(ctx context.Context, req any, _ *grpc.UnaryServerInfo, handle grpc.UnaryHandler) (any, error) {
		switch r := req.(type) {
		case *pb.PutRequest, *pb.DeleteRangeRequest, *pb.LeaseGrantRequest:
			time.Sleep(d)
		case *pb.TxnRequest:
			if request.Writes(r) {
				time.Sleep(d)
			}
		}
		return handle(ctx, req)
	}
}
