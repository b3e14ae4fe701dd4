package main

import (
	"bytes"
	"errors"
	"fmt"
	"net/url"
	"os"
	"path/filepath"
	"time"

	"go.etcd.io/etcd/server/v3/embed"
	"go.etcd.io/etcd/server/v3/storage/wal"
)

// startTimeout is how long an embedded etcd may take to be ready.
const startTimeout = 30 * time.Second

// Each etcd preallocates two segments of its write-ahead log, by default of 64 MB.
func init() { wal.SegmentSizeBytes = 4 << 20 }

// embedded runs a meta cluster's etcds in this process, on loopback and without
// TLS, for experiments.
type embedded struct {
	etcds []*embed.Etcd
	file  string // the configuration file that names them
	dir   string // removed by stop; empty if the data is kept
}

// startEmbedded starts a coordinator and members under dir, or under a
// temporary directory if dir is empty. Each member finds its data again by its
// name.
func startEmbedded(dir string, members int) (_ *embedded, err error) {
	e := &embedded{}
	defer func() {
		if err != nil {
			err = errors.Join(err, e.stop())
		}
	}()
	if dir == "" {
		if e.dir, err = os.MkdirTemp("", "metaetcd-apiserver-"); err != nil {
			return nil, err
		}
		dir = e.dir
	}
	endpoint, err := e.start(dir, "coordinator")
	if err != nil {
		return nil, err
	}
	var text bytes.Buffer
	fmt.Fprintf(&text, "segments: %d\ncoordinator: {endpoints: [%q]}\nmembers:\n", segments, endpoint)
	for i := range members {
		name := fmt.Sprintf("member-%d", i)
		if endpoint, err = e.start(dir, name); err != nil {
			return nil, err
		}
		fmt.Fprintf(&text, "  - {name: %s, endpoints: [%q]}\n", name, endpoint)
	}
	e.file = filepath.Join(dir, "metaetcd.yaml")
	return e, os.WriteFile(e.file, text.Bytes(), 0o600)
}

// start starts one single-server cluster and returns its endpoint.
func (e *embedded) start(dir, name string) (string, error) {
	any := url.URL{Scheme: "http", Host: "127.0.0.1:0"}
	cfg := embed.NewConfig()
	cfg.Name, cfg.InitialClusterToken = name, name
	cfg.Dir = filepath.Join(dir, name)
	cfg.ListenClientUrls, cfg.AdvertiseClientUrls = []url.URL{any}, []url.URL{any}
	cfg.ListenPeerUrls, cfg.AdvertisePeerUrls = []url.URL{any}, []url.URL{any}
	cfg.InitialCluster = name + "=" + any.String()
	cfg.LogLevel = "panic" // only what ends the process
	etcd, err := embed.StartEtcd(cfg)
	if err != nil {
		return "", fmt.Errorf("start etcd %s: %w", name, err)
	}
	e.etcds = append(e.etcds, etcd)
	select {
	case <-etcd.Server.ReadyNotify():
		return etcd.Clients[0].Addr().String(), nil
	case err := <-etcd.Err():
		return "", fmt.Errorf("start etcd %s: %w", name, err)
	case <-time.After(startTimeout):
		return "", fmt.Errorf("start etcd %s: not ready", name)
	}
}

func (e *embedded) stop() error {
	for _, etcd := range e.etcds {
		etcd.Close()
	}
	if e.dir == "" {
		return nil
	}
	return os.RemoveAll(e.dir)
}
