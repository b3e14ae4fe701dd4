package configfile

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"net"
	"slices"
	"strings"

	"go.etcd.io/etcd/client/pkg/v3/tlsutil"
	"go.etcd.io/etcd/client/pkg/v3/transport"
	"google.golang.org/grpc/credentials"
)

// tlsConfig loads the certificates, or returns nil if none are configured. The
// client certificate is reread for each connection; reloadingTLS does the same
// for the CA certificates.
func (c Credentials) tlsConfig() (*tls.Config, error) {
	if !c.HasFiles() {
		return nil, nil
	}
	paths := strings.Join(slices.DeleteFunc([]string{c.CACert, c.Cert, c.Key}, func(path string) bool {
		return path == ""
	}), ", ")
	if strings.Contains(paths, "-----BEGIN") {
		return nil, errors.New("cacert, cert and key are paths of files, not their content")
	}
	info := transport.TLSInfo{CertFile: c.Cert, KeyFile: c.Key, TrustedCAFile: c.CACert}
	cfg, err := info.ClientConfig()
	if err != nil {
		return nil, fmt.Errorf("the certificates in %s: %w", paths, err)
	}
	if cfg.RootCAs != nil && cfg.RootCAs.Equal(x509.NewCertPool()) {
		return nil, fmt.Errorf("%s holds no certificates", c.CACert)
	}
	return cfg, nil
}

// reloadingTLS rereads the CA certificates for each connection.
type reloadingTLS struct {
	credentials.TransportCredentials
	config *tls.Config
	caCert string
}

func newReloadingTLS(config *tls.Config, caCert string) credentials.TransportCredentials {
	return reloadingTLS{credentials.NewTLS(config), config, caCert}
}

// ClientHandshake implements credentials.TransportCredentials.
func (r reloadingTLS) ClientHandshake(
	ctx context.Context, authority string, conn net.Conn,
) (net.Conn, credentials.AuthInfo, error) {
	roots, err := tlsutil.NewCertPool([]string{r.caCert})
	if err != nil {
		return nil, nil, err
	}
	config := r.config.Clone()
	config.RootCAs = roots
	return credentials.NewTLS(config).ClientHandshake(ctx, authority, conn)
}

// Clone implements credentials.TransportCredentials.
func (r reloadingTLS) Clone() credentials.TransportCredentials {
	return newReloadingTLS(r.config, r.caCert)
}
