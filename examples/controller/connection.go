package main

import (
	"crypto/tls"
	"errors"
	"fmt"
	"strings"
	"time"

	"go.etcd.io/etcd/client/pkg/v3/transport"
	clientv3 "go.etcd.io/etcd/client/v3"
)

// tlsFiles names PEM files. If none is set, https endpoints use the system's
// CAs and other endpoints use plain text.
type tlsFiles struct{ cacert, cert, key string }

// connection says how to reach one etcd cluster.
type connection struct {
	endpoints []string
	tls       tlsFiles
}

// parseConnection parses
// "endpoint[,endpoint…][;cacert=file][;cert=file][;key=file]". Omitted files
// come from defaults.
func parseConnection(s string, defaults tlsFiles) (connection, error) {
	endpoints, files, _ := strings.Cut(s, ";")
	if endpoints == "" {
		return connection{}, errors.New("endpoints are missing")
	}
	c := connection{endpoints: strings.Split(endpoints, ","), tls: defaults}
	if files == "" {
		return c, nil
	}
	for f := range strings.SplitSeq(files, ";") {
		name, value, _ := strings.Cut(f, "=")
		switch name {
		case "cacert":
			c.tls.cacert = value
		case "cert":
			c.tls.cert = value
		case "key":
			c.tls.key = value
		default:
			return connection{}, fmt.Errorf("%q is none of cacert=, cert= and key=", f)
		}
	}
	return c, nil
}

// dial returns a client that connects on first use.
func (c connection) dial() (*clientv3.Client, error) {
	cfg := clientv3.Config{Endpoints: c.endpoints, DialKeepAliveTime: 10 * time.Second, DialKeepAliveTimeout: 5 * time.Second}
	if c.secure() {
		info := transport.TLSInfo{TrustedCAFile: c.tls.cacert, CertFile: c.tls.cert, KeyFile: c.tls.key}
		config, err := info.ClientConfig()
		if err != nil {
			return nil, err
		}
		config.MinVersion = tls.VersionTLS12
		cfg.TLS = config
	}
	return clientv3.New(cfg)
}

func (c connection) secure() bool {
	return c.tls != tlsFiles{} || strings.HasPrefix(c.endpoints[0], "https://")
}
