// Command apiserver runs a Kubernetes API server on a meta cluster, without
// forking Kubernetes. It is the custom resource server from
// k8s.io/apiextensions-apiserver, with its storage replaced by package storage.
//
//	cd examples/apiserver
//	go run .
//	kubectl --kubeconfig "${TMPDIR:-/tmp}/metaetcd.kubeconfig" get crds
//
// By default it embeds a coordinator and three members. To use an existing meta
// cluster, name its configuration file:
//
//	go run . -config metaetcd.yaml
//
// For a new one, `segments: 5` in the file keeps each resource on one member.
package main

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"net"
	"os"
	"os/signal"
	"path/filepath"
	"syscall"
	"time"

	"k8s.io/component-base/metrics/legacyregistry"

	"github.com/metaetcd/metaetcd"
	"github.com/metaetcd/metaetcd/examples/apiserver/storage"
)

// compaction is kube-apiserver's default.
const compaction = 5 * time.Minute

func main() {
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	err := run(ctx, os.Args[1:])
	stop()
	if errors.Is(err, flag.ErrHelp) {
		return
	}
	if err != nil {
		fmt.Fprintln(os.Stderr, "apiserver:", err)
		os.Exit(1)
	}
}

func run(ctx context.Context, args []string) (err error) {
	fs := flag.NewFlagSet("apiserver", flag.ContinueOnError)
	file := fs.String("config", "", "configuration `file` of the meta cluster (default: embed one)")
	listen := fs.String("listen", "127.0.0.1:6443", "address to serve at, on loopback; port 0 chooses a free one")
	kubeconfig := fs.String("kubeconfig", filepath.Join(os.TempDir(), "metaetcd.kubeconfig"), "file for the throw-away credentials, written at the start")
	dir := fs.String("data-dir", "", "where the embedded etcds keep their data (default: a temporary directory, removed at the end)")
	members := fs.Int("members", 3, "how many members to embed")
	encryption := fs.String("encryption-provider-config", "", "file with the configuration of encryption at rest")
	if err := fs.Parse(args); err != nil {
		return err
	}
	if fs.NArg() > 0 {
		return fmt.Errorf("unknown argument %q", fs.Arg(0))
	}
	if *file == "" {
		servers, startErr := startEmbedded(*dir, *members)
		if startErr != nil {
			return startErr
		}
		defer func() { err = errors.Join(err, servers.stop()) }()
		*file = servers.file
	}
	creds, err := newCredentials()
	if err != nil {
		return err
	}
	listener, err := loopback(ctx, *listen)
	if err != nil {
		return err
	}
	defer func() { _ = listener.Close() }()
	meta, err := metaetcd.Connect(ctx, *file, func(cfg *metaetcd.Config) {
		cfg.Metrics = legacyregistry.Registerer() // served at /metrics
	})
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, meta.Close()) }()
	address := listener.Addr().String()
	if err := creds.writeKubeconfig(*kubeconfig, address); err != nil {
		return err
	}
	fmt.Printf("serving at https://%s; kubectl --kubeconfig %s get crds\n", address, *kubeconfig)
	return serveMeta(ctx, meta, serverConfig{listener: listener, creds: creds, encryption: *encryption})
}

// loopback listens on address, which must be a loopback address because the
// server writes its credentials to a file.
func loopback(ctx context.Context, address string) (net.Listener, error) {
	host, _, err := net.SplitHostPort(address)
	if err != nil {
		return nil, err
	}
	if ip := net.ParseIP(host); ip == nil || !ip.IsLoopback() {
		return nil, fmt.Errorf("-listen %s is not a loopback address", address)
	}
	var config net.ListenConfig
	return config.Listen(ctx, "tcp", address)
}

// serveMeta serves until the context ends.
func serveMeta(ctx context.Context, meta *metaetcd.Client, cfg serverConfig) (err error) {
	cfg.backend, err = storage.New(storage.Meta(meta), compaction) //nolint:contextcheck // its clients live until meta is closed
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, cfg.backend.Close()) }()
	cfg.health = func(ctx context.Context) error {
		// An outdated etcd server or one wrong endpoint deserves a warning, which
		// the library logs, but is no failure.
		err := meta.Health(ctx)
		if !errors.Is(err, metaetcd.ErrOutdatedServer) && !errors.Is(err, metaetcd.ErrWrongEndpoint) {
			return err
		}
		return nil
	}
	server, err := newServer(cfg)
	if err != nil {
		return err
	}
	storage.Sizes(meta) // after newServer, which installs its own monitors
	return server.PrepareRun().RunWithContext(ctx)
}
