package certificates

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"fmt"
	"io"
	"net/url"
	"strings"
	"sync"
	"time"
)

// This file asks the running servers whether they are ready for a step of a replacement.

const askTimeout = 3 * time.Second

// greeting is what a server shows to anyone who begins a handshake.
type greeting struct {
	certificate *x509.Certificate
	trusted     [][]byte // the subjects of the authorities; empty unless it asks for a certificate
}

// greet begins a handshake. It verifies nothing, because it sends nothing.
func greet(ctx context.Context, address string) (greeting, error) {
	ctx, cancel := context.WithTimeout(ctx, askTimeout)
	defer cancel()
	var g greeting
	dialer := tls.Dialer{Config: &tls.Config{
		InsecureSkipVerify: true,
		VerifyConnection: func(state tls.ConnectionState) error {
			g.certificate = state.PeerCertificates[0]
			return nil
		},
		GetClientCertificate: func(request *tls.CertificateRequestInfo) (*tls.Certificate, error) {
			g.trusted = request.AcceptableCAs
			return new(tls.Certificate), nil
		},
	}}
	conn, err := dialer.DialContext(ctx, "tcp", address)
	if err == nil {
		_ = conn.Close()
	}
	if g.certificate == nil {
		return g, err
	}
	return g, nil // TLS 1.2 fails here, for lack of a certificate
}

// isReadyFor reports whether the server keeps working after a step, whose new issuer is a.current.
func (g greeting) isReadyFor(s step, a *authority) bool {
	trustsNew := len(g.trusted) == 0 || a.current.isNamedIn(g.trusted)
	if s == stepSwitch {
		return trustsNew
	}
	return trustsNew && (a.current.hasSigned(g.certificate) || !a.old.hasSigned(g.certificate))
}

// checkServers fails if a server has missed the step before s. It only warns of those
// that do not answer, because the authorities may be on a machine without a network.
func checkServers(ctx context.Context, s step, authorities []*authority, side io.Writer) error {
	var (
		wg             sync.WaitGroup
		mu             sync.Mutex
		behind, silent []string
	)
	for _, a := range authorities {
		for _, address := range tlsAddresses(a.servers) {
			wg.Go(func() {
				g, err := greet(ctx, address)
				mu.Lock()
				defer mu.Unlock()
				if err != nil {
					silent = append(silent, address)
				} else if !g.isReadyFor(s, a) {
					behind = append(behind, address)
				}
			})
		}
	}
	wg.Wait()
	if err := ctx.Err(); err != nil {
		return err
	}
	if len(silent) > 0 {
		fmt.Fprintf(side, "warning: these servers do not answer, so make sure that they have taken the last step: %s\n",
			strings.Join(distinct(silent), ", "))
	}
	if len(behind) == 0 {
		return nil
	}
	names := strings.Join(distinct(behind), ", ")
	if s == stepSwitch {
		return fmt.Errorf("these servers do not trust the new CA yet: %s. Copy the files there, and restart their nodes", names)
	}
	return fmt.Errorf("these servers still depend on the old CA: %s. Copy the files there, and restart their nodes", names)
}

// tlsAddresses returns the hosts and ports of the endpoints that may use TLS.
func tlsAddresses(endpoints []string) (addresses []string) {
	for _, endpoint := range endpoints {
		if !strings.Contains(endpoint, "://") {
			endpoint = "https://" + endpoint
		}
		if u, err := url.Parse(endpoint); err == nil && u.Scheme == "https" && u.Port() != "" {
			addresses = append(addresses, u.Host)
		}
	}
	return distinct(addresses)
}
