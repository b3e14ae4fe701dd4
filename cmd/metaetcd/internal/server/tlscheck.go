package server

import (
	"cmp"
	"context"
	"crypto/tls"
	"crypto/x509"
	"encoding/pem"
	"errors"
	"fmt"
	"net"
	"net/http"
	"slices"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/metaetcd/metaetcd/internal/pemfile"
)

// This file checks that new clients can connect over TLS. Each connection rereads
// the certificates, and probes usually arrive on a port that needs none.

// tlsCheckName names the check in /readyz.
const tlsCheckName = "client_tls"

// tlsCheck returns a function that fails if no client could complete a handshake.
// It always succeeds if no client port uses TLS.
func (o *Options) tlsCheck(ports *Ports) func(context.Context) error {
	i := slices.IndexFunc(ports.ports, func(p port) bool { return p.tls != nil && p.role != metricsOnly })
	return func(ctx context.Context) error {
		if i < 0 {
			return nil
		}
		cfg, err := ports.ports[i].tls.GetConfigForClient(nil) // all ports have the same
		if err != nil {
			return fmt.Errorf("--cert-file, --key-file or --trusted-ca-file: %w", err)
		}
		// The server has no client certificate to present, so it checks the files
		// that would verify one.
		cfg.ClientAuth = tls.NoClientCert
		return cmp.Or(tryHandshake(ctx, cfg), checkTrust(o.tls.TrustedCAFile), checkCRL(o.tls.CRLFile))
	}
}

// tryHandshake connects to a server's configuration in memory, so that a server
// whose connections are all taken stays ready.
func tryHandshake(ctx context.Context, cfg *tls.Config) error {
	ctx, cancel := context.WithTimeout(ctx, checkTimeout)
	defer cancel()
	near, far := net.Pipe()
	served := make(chan error, 1)
	go func() {
		served <- tls.Server(far, cfg).HandshakeContext(ctx)
		_ = far.Close()
	}()
	// Which CAs the clients trust is unknown here.
	client := tls.Client(near, &tls.Config{InsecureSkipVerify: true, CipherSuites: cfg.CipherSuites})
	err := client.HandshakeContext(ctx)
	_ = near.Close()
	if err := cmp.Or(<-served, err); err != nil {
		return fmt.Errorf("a handshake fails: %w", err)
	}
	if own := client.ConnectionState().PeerCertificates[0]; !isValidNow(own) {
		return fmt.Errorf("--cert-file has expired or is not yet valid: it lasts from %s until %s",
			own.NotBefore.Format(time.RFC3339), own.NotAfter.Format(time.RFC3339))
	}
	return nil
}

// checkTrust fails if there is a file of trusted CAs, but none of them is valid.
func checkTrust(path string) error {
	if path == "" {
		return nil
	}
	text, err := pemfile.Read(path)
	if err != nil {
		return fmt.Errorf("--trusted-ca-file: %w", err)
	}
	for block, rest := pem.Decode(text); block != nil; block, rest = pem.Decode(rest) {
		if c, err := x509.ParseCertificate(block.Bytes); err == nil && isValidNow(c) {
			return nil
		}
	}
	return errors.New("--trusted-ca-file has no certificate that is valid now")
}

func isValidNow(c *x509.Certificate) bool {
	now := time.Now()
	return !now.Before(c.NotBefore) && !now.After(c.NotAfter)
}

// withTLSCheck adds the check to etcd's /readyz, whose own list cannot be extended.
func withTLSCheck(check func(context.Context) error, probes http.Handler) http.Handler {
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		alone := r.URL.Path == "/readyz/"+tlsCheckName
		included := r.URL.Path == "/readyz" && !slices.Contains(r.URL.Query()["exclude"], tlsCheckName)
		var err error
		if alone || included {
			err = check(r.Context())
		}
		switch {
		case err != nil:
			http.Error(w, fmt.Sprintf("[-]%s failed: %v", tlsCheckName, err), http.StatusServiceUnavailable)
		case alone:
			fmt.Fprintln(w, "ok")
		default:
			probes.ServeHTTP(w, r)
		}
	})
}

// tlsGauge runs the check at each scrape.
func (c *checks) tlsGauge() prometheus.Collector {
	return prometheus.NewGaugeFunc(prometheus.GaugeOpts{
		Name: "metaetcd_serve_client_tls_up",
		Help: "1 if new clients can complete a TLS handshake, or need none. Otherwise /readyz says why not.",
	}, func() float64 {
		if c.clientTLS(c.ctx) != nil {
			return 0
		}
		return 1
	})
}
