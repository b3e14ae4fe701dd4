package metaetcdtest

import (
	"flag"
	"fmt"
	"net/url"
	"os"
	"os/signal"
	"syscall"

	"go.uber.org/zap"

	etcdflags "go.etcd.io/etcd/pkg/v3/flags"
	"go.etcd.io/etcd/server/v3/embed"
	"go.etcd.io/etcd/server/v3/storage/wal"
)

// serveEnv marks a test binary that WithProcesses started as a server.
const serveEnv = "METAETCDTEST_SERVE"

// ServeProcess runs an etcd server and never returns if [WithProcesses] started
// this process. Otherwise it does nothing. Tests that use WithProcesses must
// call it first in TestMain.
func ServeProcess() {
	if os.Getenv(serveEnv) == "" {
		return
	}
	if err := serve(os.Args[1:]); err != nil {
		fmt.Fprintln(os.Stderr, err)
		os.Exit(1)
	}
	os.Exit(0)
}

// serve runs an etcd with etcd's command-line flags, until it fails or receives
// SIGTERM.
func serve(args []string) error {
	cfg := embed.NewConfig()
	fs := flag.NewFlagSet("etcd", flag.ContinueOnError)
	cfg.AddFlags(fs)
	fs.StringVar(&cfg.ClusterState, "initial-cluster-state", cfg.ClusterState, "new or existing") // AddFlags leaves it out
	if err := fs.Parse(args); err != nil {
		return err
	}
	for name, urls := range map[string]*[]url.URL{
		"listen-client-urls": &cfg.ListenClientUrls, "listen-peer-urls": &cfg.ListenPeerUrls,
		"advertise-client-urls": &cfg.AdvertiseClientUrls, "initial-advertise-peer-urls": &cfg.AdvertisePeerUrls,
	} {
		*urls = etcdflags.UniqueURLsFromFlag(fs, name)
	}
	cfg.ZapLoggerBuilder = embed.NewZapLoggerBuilder(printingFatalErrors(zap.NewNop(), cfg.Name))
	wal.SegmentSizeBytes = smallWALSegment // this process has no other etcd
	asked := make(chan os.Signal, 1)
	signal.Notify(asked, syscall.SIGTERM)
	etcd, err := embed.StartEtcd(cfg)
	if err != nil {
		return err
	}
	select {
	case err := <-etcd.Err():
		return err
	case <-asked:
		embedded{etcd}.stop()
		return nil
	}
}
