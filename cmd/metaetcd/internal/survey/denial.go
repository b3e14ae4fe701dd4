package survey

import (
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"net/http"
	"net/url"
	"slices"
	"strings"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/metaetcd/metaetcd/internal/cluster/wire"
)

// Denial says why a server that runs cannot be used.
type Denial string

// The denials.
const (
	Unauthenticated Denial = "unauthenticated" // the user is missing or wrong
	TLSError        Denial = "tls-error"       // a certificate is missing or wrong, or the URL's scheme
)

// diagnose classifies the error of a request to one endpoint, and adds the
// remedy to it. gRPC keeps only the text of a connection's error.
func diagnose(ctx context.Context, endpoint string, err error) (Denial, error) {
	if needsUser(err) {
		return Unauthenticated, Advise(rpctypes.Error(err))
	}
	if status.Code(err) != codes.Unavailable {
		return "", err
	}
	if _, reason, ok := strings.Cut(status.Convert(err).Message(), "remote error: tls: "); ok {
		return TLSError, fmt.Errorf("the server rejects the connection (%s): check --cert and --key",
			strings.Trim(reason, `"`))
	}
	if _, reason, ok := strings.Cut(status.Convert(err).Message(), "x509: "); ok {
		return TLSError, fmt.Errorf("the server's certificate is not trusted (%s): check --cacert and the URL's host",
			strings.Trim(reason, `"`))
	}
	// The scheme may be wrong if the port is open but etcd has not responded.
	if !mentions(err, "Error while dialing", "etcdserver: ") {
		if scheme := otherScheme(ctx, endpoint); scheme != "" {
			return TLSError, fmt.Errorf("the server needs a URL that begins with %s://", scheme)
		}
	}
	return "", err
}

func needsUser(err error) bool {
	return mentions(err, rpctypes.ErrUserEmpty.Error(), rpctypes.ErrAuthFailed.Error())
}

func mentions(err error, texts ...string) bool {
	return err != nil && slices.ContainsFunc(texts, func(text string) bool {
		return strings.Contains(err.Error(), text)
	})
}

// otherScheme returns "https" if the server of an http:// endpoint speaks TLS,
// "http" in the opposite case, and otherwise "". It sends no credentials.
func otherScheme(ctx context.Context, endpoint string) string {
	u, err := url.Parse(endpoint)
	if err != nil {
		return ""
	}
	other := url.URL{
		Scheme: map[string]string{"http": "https", "https": "http"}[u.Scheme],
		Host:   u.Host,
		Path:   "/version",
	}
	req, err := http.NewRequestWithContext(ctx, http.MethodGet, other.String(), nil)
	if err != nil || other.Scheme == "" {
		return ""
	}
	resp, err := (&http.Transport{DisableKeepAlives: true}).RoundTrip(req)
	if err != nil {
		if _, untrusted := errors.AsType[*tls.CertificateVerificationError](err); untrusted {
			return other.Scheme
		}
		return ""
	}
	_ = resp.Body.Close()
	if resp.StatusCode != http.StatusOK {
		return ""
	}
	return other.Scheme
}

// Advise adds the remedy to an error that a missing or wrong user has caused.
// It returns other errors unchanged.
func Advise(err error) error {
	if needsUser(err) {
		return fmt.Errorf("%w: give NAME:PASSWORD with --user", err)
	}
	return err
}

// Explain returns the cause of a failed operation. Wrong TLS settings make
// requests time out as if the servers were down, so after a timeout it asks the
// servers, and returns their denials if there are any.
func Explain(ctx context.Context, clusters []Cluster, err error) error {
	if !errors.Is(err, context.DeadlineExceeded) && !wire.IsTransient(err) {
		return Advise(err)
	}
	ctx, cancel := context.WithTimeout(ctx, probeTimeout)
	defer cancel()
	var denials []error
	for _, s := range each(clusters, func(s *Server) { s.probe(ctx) }) {
		if s.Denied != "" {
			denials = append(denials, fmt.Errorf("%s: %s: %w", s.Cluster, s.Endpoint, s.Err))
		}
	}
	if len(denials) == 0 {
		return err
	}
	return errors.Join(denials...)
}
