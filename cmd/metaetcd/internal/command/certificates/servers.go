package certificates

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"io"
	"net"
	"net/url"
	"strings"
	"sync"
	"time"
)

// This file asks the running servers whether they are ready for a step of a replacement.

const askTimeout = 3 * time.Second

// handshakeResult is the outcome of a handshake with a server.
type handshakeResult struct {
	certificate *x509.Certificate
	rejectsNew  bool // it is known to refuse the clients of the new CA
}

// trialCertificate returns a client certificate that exists only in memory.
func (i *issuer) trialCertificate() (*tls.Certificate, error) {
	if err := i.loadKey(); err != nil {
		return nil, fmt.Errorf("the CA %s.crt: %w", i.path, err)
	}
	key, err := newKey()
	if err != nil {
		return nil, err
	}
	l := leaf{name: "metaetcd CA rotation", usages: []x509.ExtKeyUsage{forClients}}
	signed, err := i.sign(l.template(i, time.Now().Add(day)), key.Public())
	if err != nil {
		return nil, err
	}
	trial := &tls.Certificate{Certificate: [][]byte{signed.Raw}, PrivateKey: key.Signer}
	for _, c := range i.intermediates() {
		trial.Certificate = append(trial.Certificate, c.Raw)
	}
	return trial, nil
}

// greet presents a certificate of the new CA to a server. The names of the CAs that
// the server lists prove no trust, since the new CA may have the old one's name.
// greet does not verify the server, because it sends no request.
func greet(ctx context.Context, address string, newCA *issuer, trial *tls.Certificate) (handshakeResult, error) {
	ctx, cancel := context.WithTimeout(ctx, askTimeout)
	defer cancel()
	var g handshakeResult
	var listed [][]byte
	dialer := tls.Dialer{Config: &tls.Config{
		InsecureSkipVerify: true,
		NextProtos:         []string{"h2", "http/1.1"},
		VerifyConnection: func(state tls.ConnectionState) error {
			g.certificate = state.PeerCertificates[0]
			return nil
		},
		GetClientCertificate: func(request *tls.CertificateRequestInfo) (*tls.Certificate, error) {
			listed = request.AcceptableCAs
			return trial, nil
		},
	}}
	conn, err := dialer.DialContext(ctx, "tcp", address)
	if err == nil {
		err = awaitVerdict(ctx, conn.(*tls.Conn))
	}
	g.rejectsNew = isUnknownCA(err) || (len(listed) > 0 && !newCA.isNamedIn(listed))
	return g, err
}

// awaitVerdict closes a connection, and returns the server's alert, if any. In
// TLS 1.3, the client's handshake ends before the server has checked its certificate.
func awaitVerdict(ctx context.Context, conn *tls.Conn) error {
	defer func() { _ = conn.Close() }()
	defer context.AfterFunc(ctx, func() { _ = conn.Close() })()
	_ = conn.CloseWrite() // a server that refuses may have hung up already
	if _, err := conn.Read(make([]byte, 1)); !errors.Is(err, io.EOF) {
		return err
	}
	return nil
}

// isUnknownCA reports whether err is the alert unknown_ca. crypto/tls does not export
// the type of the alerts that it receives.
func isUnknownCA(err error) bool {
	const unknownCA = tls.AlertError(48)
	remote, ok := errors.AsType[*net.OpError](err)
	return ok && remote.Err.Error() == unknownCA.Error()
}

// isReadyFor reports whether the server keeps working after a step, whose new issuer is a.current.
func (g handshakeResult) isReadyFor(s step, a *authority) bool {
	if s == stepSwitch {
		return !g.rejectsNew
	}
	return !g.rejectsNew && (a.current.hasSigned(g.certificate) || !a.old.hasSigned(g.certificate))
}

// checkServers fails if a server has missed the step before s. It only warns of those
// that it cannot check, because the authorities may be on a machine without a network.
func checkServers(ctx context.Context, s step, authorities []*authority, side io.Writer) error {
	var (
		wg             sync.WaitGroup
		mu             sync.Mutex
		behind, silent []string
	)
	for _, a := range authorities {
		trial, err := a.current.trialCertificate()
		if err != nil { // finish needs no key otherwise
			fmt.Fprintf(side, "warning: cannot test whether the servers trust the new CA: %v\n", err)
			trial = new(tls.Certificate)
		}
		for _, address := range tlsAddresses(a.servers) {
			wg.Go(func() {
				g, err := greet(ctx, address, a.current, trial)
				mu.Lock()
				defer mu.Unlock()
				if g.certificate != nil && !g.isReadyFor(s, a) {
					behind = append(behind, address)
				} else if err != nil {
					silent = append(silent, address)
				}
			})
		}
	}
	wg.Wait()
	if err := ctx.Err(); err != nil {
		return err
	}
	if len(silent) > 0 {
		fmt.Fprintf(side, "warning: these servers could not be checked, so make sure that they have taken the last step: %s\n",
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
