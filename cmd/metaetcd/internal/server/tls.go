package server

import (
	"crypto/tls"
	"crypto/x509"
	"errors"
	"os"

	"go.etcd.io/etcd/client/pkg/v3/tlsutil"
	"go.etcd.io/etcd/client/pkg/v3/transport"

	"github.com/metaetcd/metaetcd/cmd/metaetcd/internal/cli"
	"github.com/metaetcd/metaetcd/internal/pemfile"
)

// tlsInfo validates the TLS flags and combines them.
func (o *Options) tlsInfo() (info transport.TLSInfo, err error) {
	info = o.tls
	info.AllowedHostnames = trimmed(info.AllowedHostnames)
	if info.MinVersion, err = tlsutil.GetTLSVersion(o.minTLS); err != nil {
		return info, cli.Usagef("--tls-min-version: %w", err)
	}
	if info.MaxVersion, err = tlsutil.GetTLSVersion(o.maxTLS); err != nil {
		return info, cli.Usagef("--tls-max-version: %w", err)
	}
	if info.CipherSuites, err = tlsutil.GetCipherSuites(trimmed(o.cipherSuites)); err != nil {
		return info, cli.Usagef("--cipher-suites: %w", err)
	}
	switch unverified := info.TrustedCAFile == ""; {
	case (info.CertFile == "") != (info.KeyFile == ""):
		return info, cli.Usagef("a certificate requires its key: give --cert-file and --key-file")
	case unverified && info.ClientCertAuth:
		return info, cli.Usagef("--client-cert-auth needs --trusted-ca-file to verify the certificates")
	case unverified && (info.CRLFile != "" || len(info.AllowedHostnames) > 0):
		return info, cli.Usagef("--client-crl-file and --client-cert-allowed-hostname need --trusted-ca-file")
	case info.MaxVersion != 0 && info.MinVersion > info.MaxVersion:
		return info, cli.Usagef("--tls-min-version is above --tls-max-version")
	case info.MinVersion == tls.VersionTLS13 && len(info.CipherSuites) > 0:
		return info, cli.Usagef("--cipher-suites cannot be set if only TLS1.3 is enabled")
	}
	return info, nil
}

// tlsConfig loads the certificates, and reloads them for every connection.
func tlsConfig(info transport.TLSInfo) (*tls.Config, error) {
	if info.CertFile == "" {
		return nil, cli.Usagef("https:// needs a certificate, and so does unixs://: give --cert-file and --key-file")
	}
	first, err := serverConfig(info)
	if err != nil {
		return nil, cli.Usagef("the certificates in --cert-file, --key-file or --trusted-ca-file: %w", err)
	}
	if err := checkCRL(info.CRLFile); err != nil {
		return nil, err
	}
	first.GetConfigForClient = func(*tls.ClientHelloInfo) (*tls.Config, error) {
		cfg, err := serverConfig(info)
		if err != nil {
			return nil, err
		}
		info.ConfigureCRLVerification(cfg)
		cfg.NextProtos = []string{"h2", "http/1.1"}
		// a client that is no longer trusted must not resume a session
		cfg.SessionTicketsDisabled = true
		return cfg, nil
	}
	return first, nil
}

// serverConfig is info.ServerConfig, with the CAs that etcd's reader would skip.
func serverConfig(info transport.TLSInfo) (*tls.Config, error) {
	authorities := info.TrustedCAFile
	info.TrustedCAFile = ""
	info.ClientCertAuth = info.ClientCertAuth || authorities != ""
	cfg, err := info.ServerConfig()
	if err != nil {
		return nil, errors.Join(err, pemfile.CheckPlain(info.CertFile, info.KeyFile))
	}
	cfg.ClientCAs, err = pemfile.Pool(authorities)
	return cfg, err
}

// checkCRL fails if there is a revocation list that cannot be read.
func checkCRL(path string) error {
	if path == "" {
		return nil
	}
	der, err := os.ReadFile(path)
	if err == nil {
		_, err = x509.ParseRevocationList(der)
	}
	if err != nil {
		return cli.Usagef("--client-crl-file must be a revocation list in DER: %w", err)
	}
	return nil
}
