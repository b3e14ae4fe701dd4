package connect

import (
	"context"
	"crypto/tls"
	"net"

	"go.etcd.io/etcd/client/pkg/v3/tlsutil"
	"google.golang.org/grpc/credentials"
)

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
func (r reloadingTLS) ClientHandshake(ctx context.Context, authority string, conn net.Conn) (net.Conn, credentials.AuthInfo, error) {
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
