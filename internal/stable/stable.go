// Package stable is the only internal package that the modules kube and metaetcdtest
// may import. A program can upgrade the library and keep older versions of those two
// modules. So this package must stay compatible like the public API: names may be
// added, but never changed or removed. Its signatures use no internal types.
package stable

import (
	"context"

	"github.com/prometheus/client_golang/prometheus"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/metaetcd/metaetcd"
	"github.com/metaetcd/metaetcd/internal/clock"
	"github.com/metaetcd/metaetcd/internal/cluster/configfile"
	"github.com/metaetcd/metaetcd/internal/engine"
	"github.com/metaetcd/metaetcd/internal/etcd/wire"
	"github.com/metaetcd/metaetcd/internal/observe/certexpiry"
	"github.com/metaetcd/metaetcd/internal/testutil/mode"
	"github.com/metaetcd/metaetcd/internal/testutil/port"
)

// ServeValues returns the values of a flag in the serve section of cfg's file.
func ServeValues(cfg *metaetcd.ConnConfig, flag string) []string {
	return configfile.Of(cfg).ServeValues(flag)
}

// CertificateExpiry returns a collector for the certificates in cfg's file.
func CertificateExpiry(cfg *metaetcd.ConnConfig) prometheus.Collector {
	return certexpiry.Files(configfile.Of(cfg).CertificateFiles()...)
}

// Status returns the status of one of cli's servers, even if another one hangs.
func Status(ctx context.Context, cli *clientv3.Client) (*pb.StatusResponse, error) {
	return wire.Status(cli)(ctx)
}

// The messages that a process logs when it holds the clock, and when the canary
// finds a mismatch. Their texts may change.
const (
	HeldMessage   = clock.HeldMessage
	CanaryMessage = engine.CanaryMessage
)

// ApplyTestMode puts the mode of the project's own suites into cfg; see package mode.
func ApplyTestMode(cfg *metaetcd.Config) { engine.Tune(cfg, mode.Tuning()) }

// SlowTestMode reports whether the suite runs with a slow member.
func SlowTestMode() bool { return mode.Slow() }

// FreeAddress returns an unused loopback address for a server that a test starts.
func FreeAddress() (string, error) { return port.FreeAddress() }
