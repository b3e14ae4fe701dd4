package server

import (
	"fmt"
	"os"
	"slices"

	"go.uber.org/zap"
)

// This file has what a server needs from its host or its pod.

// minReservedFiles is the least number of file descriptors that clients cannot
// take, as in etcd. The server needs them to reach its clusters, and to read
// certificates.
const minReservedFiles = 150

// clientShare is how many times more descriptors a port for clients gets than one
// for metrics. Each has its own, so that probes work while clients are waiting.
const clientShare = 16

// connectionLimits returns how many connections a port for clients and one for
// metrics may have, if the process can open that many files.
func connectionLimits(files uint64, clientPorts, metricsPorts int) (client, metrics int, err error) {
	available := int(min(files, 1<<30))
	available -= max(minReservedFiles, available/8) // larger hosts have more members
	shares := clientShare*clientPorts + metricsPorts
	if available < shares {
		return 0, 0, fmt.Errorf("the process may open only %d files: raise `ulimit -n` to at least %d", files, minReservedFiles+shares)
	}
	metrics = available / shares
	return (available - metrics*metricsPorts) / clientPorts, metrics, nil
}

// warnOfEnvironment logs what will fail later, when its cause is harder to find.
func (o *Options) warnOfEnvironment(ports *Ports, cfg Config) {
	lg := cfg.Logger
	if ports.maxConnections < o.maxConnections && !cfg.FewClients {
		lg.Warn("the limit of open files allows fewer clients than --max-connections; further ones wait; raise `ulimit -n`",
			zap.Int("connections", ports.maxConnections))
	}
	for _, p := range ports.ports {
		if p.everywhere && len(ports.advertise) == 0 && slices.Contains(ports.URLs(), p.url) {
			lg.Warn("advertising the host's name; clients that sync their endpoints lose this server unless they can resolve it; "+
				"set --advertise-client-urls", zap.String("url", p.url))
		}
	}
	if err := checkTempDir(); err != nil {
		lg.Warn("snapshots and hashes will fail, because they need temporary files; set TMPDIR to a writable directory", zap.Error(err))
	}
}

func checkTempDir() error {
	f, err := os.CreateTemp("", "metaetcd-check-*")
	if err != nil {
		return err
	}
	_ = f.Close()
	return os.Remove(f.Name())
}

// CertificateFiles returns the paths of the certificates for the server's clients.
func (o *Options) CertificateFiles() []string { return []string{o.tls.CertFile, o.tls.TrustedCAFile} }
