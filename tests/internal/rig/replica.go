package rig

import (
	"crypto/x509"
	"net/url"

	"go.etcd.io/etcd/client/pkg/v3/transport"
	"go.etcd.io/etcd/server/v3/embed"
	"go.uber.org/zap"
)

// Replica describes a server's place in a cluster of several, with mutual TLS. Like
// a node's etcds, it serves no HTTP on the port for clients.
type Replica struct {
	Peer, HTTP  string // host:port
	Cluster     string // --initial-cluster
	Token       string // --initial-cluster-token
	Certificate Certificate
}

func (r *Replica) configure(ec *embed.Config) {
	ec.ListenClientUrls[0].Scheme = "https"
	ec.AdvertiseClientUrls = ec.ListenClientUrls
	ec.ListenClientHttpUrls = []url.URL{{Scheme: "http", Host: r.HTTP}}
	ec.ListenPeerUrls = []url.URL{{Scheme: "https", Host: r.Peer}}
	ec.AdvertisePeerUrls = ec.ListenPeerUrls
	ec.InitialCluster = r.Cluster
	ec.InitialClusterToken = r.Token
	ec.ClientTLSInfo = r.Certificate.Info()
	ec.PeerTLSInfo = r.Certificate.Info()
}

// Certificate has the paths of a certificate that is its own CA, and of its key.
type Certificate struct{ Cert, Key string }

// NewCertificate writes a certificate for servers and clients on 127.0.0.1 into dir,
// unless that has one.
func NewCertificate(dir string) (Certificate, error) {
	const years = 1
	info, err := transport.SelfCert(zap.NewNop(), dir, []string{"127.0.0.1:0"}, years, x509.ExtKeyUsageClientAuth)
	return Certificate{Cert: info.CertFile, Key: info.KeyFile}, err
}

// Info returns the certificate in etcd's form.
func (c Certificate) Info() transport.TLSInfo {
	return transport.TLSInfo{CertFile: c.Cert, KeyFile: c.Key, TrustedCAFile: c.Cert, ClientCertAuth: true}
}
