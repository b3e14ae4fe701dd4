package main

import (
	"context"
	"errors"
	"fmt"
	"net/url"
	"os"
	"path/filepath"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/server/v3/embed"
	"go.etcd.io/etcd/server/v3/storage/wal"
	"go.uber.org/zap"
)

// startTimeout is how long an etcd may take to be ready.
const startTimeout = time.Minute

// Each etcd preallocates two segments of its write-ahead log, by default of 64 MB.
func init() { wal.SegmentSizeBytes = 4 << 20 }

// server is an embedded single-node etcd. After a restart it keeps its address
// and, even without its data, its cluster ID, which etcd derives from the
// configuration.
type server struct {
	name    string
	dir     string
	addr    url.URL // for clients; the port is chosen at the first start
	noFsync bool
	etcd    *embed.Etcd
}

// newServer prepares a server that keeps its data under TMPDIR.
func newServer(name string) (*server, error) {
	dir, err := os.MkdirTemp("", "metaetcd-quickstart-")
	return &server{name: name, dir: dir, addr: url.URL{Scheme: "http", Host: "127.0.0.1:0"}}, err
}

// start starts the server and waits until it is ready.
func (s *server) start() error {
	peer := url.URL{Scheme: "http", Host: "127.0.0.1:0"} // never dialled
	cfg := embed.NewConfig()
	cfg.Name = s.name
	cfg.Dir = filepath.Join(s.dir, "data")
	cfg.ListenClientUrls, cfg.AdvertiseClientUrls = []url.URL{s.addr}, []url.URL{s.addr}
	cfg.ListenPeerUrls, cfg.AdvertisePeerUrls = []url.URL{peer}, []url.URL{peer}
	cfg.InitialCluster = s.name + "=" + peer.String()
	cfg.InitialClusterToken = s.name
	cfg.EnableGRPCGateway = false // the gateway makes etcd wait for clients on shutdown
	cfg.UnsafeNoFsync = s.noFsync
	cfg.LogLevel = "panic" // only what ends the process
	etcd, err := embed.StartEtcd(cfg)
	if err != nil {
		return fmt.Errorf("start etcd %s: %w", s.name, err)
	}
	s.etcd = etcd
	s.addr.Host = etcd.Clients[0].Addr().String()
	select {
	case <-etcd.Server.ReadyNotify():
		return nil
	case err := <-etcd.Err():
		return fmt.Errorf("start etcd %s: %w", s.name, err)
	case <-time.After(startTimeout):
		return fmt.Errorf("start etcd %s: not ready", s.name)
	}
}

func (s *server) stop() {
	if s.etcd != nil {
		s.etcd.Close()
		s.etcd = nil
	}
}

// wipe removes the data of a stopped server.
func (s *server) wipe() error { return os.RemoveAll(filepath.Join(s.dir, "data")) }

// remove stops the server and deletes its directory.
func (s *server) remove() error {
	s.stop()
	return os.RemoveAll(s.dir)
}

// dial opens a client and waits until it is connected.
func (s *server) dial(ctx context.Context) (*clientv3.Client, error) {
	cli, err := clientv3.New(clientv3.Config{Endpoints: []string{s.addr.Host}, Logger: zap.NewNop()})
	if err != nil {
		return nil, err
	}
	if _, err := cli.Status(ctx, s.addr.Host); err != nil {
		return nil, errors.Join(err, cli.Close())
	}
	return cli, nil
}
