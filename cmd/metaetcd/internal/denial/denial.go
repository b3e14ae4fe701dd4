// Package denial explains why a running etcd server rejects a client, and names the
// flags to correct. The commands add the explanation to their connection errors.
package denial

import (
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"net/http"
	"net/url"
	"slices"
	"strings"
	"time"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/metaetcd/metaetcd/internal/etcd/wire"
)

// Kind says why a server that runs cannot be used.
type Kind string

// The denials.
const (
	Unauthenticated Kind = "unauthenticated" // the user is missing or wrong
	TLSError        Kind = "tls-error"       // a certificate is missing or wrong, or the URL's scheme
)

// timeout limits the requests that only serve to explain an error.
const timeout = 2 * time.Second

// Diagnose classifies the error of a request to one endpoint, and adds the
// remedy to it. The flags of the credentials begin with prefix, such as "--".
// gRPC keeps only the text of a connection's error.
func Diagnose(ctx context.Context, endpoint string, err error, prefix string) (Kind, error) {
	if needsUser(err) {
		return Unauthenticated, Advise(rpctypes.Error(err), prefix)
	}
	if status.Code(err) != codes.Unavailable {
		return "", err
	}
	if mentions(err, "x509: certificate has expired") {
		return TLSError, errors.New("the server's certificate has expired or is not yet valid: renew it, or correct this host's clock")
	}
	if _, reason, ok := strings.Cut(status.Convert(err).Message(), "remote error: tls: "); ok {
		return TLSError, fmt.Errorf("the server rejects the connection (%s): check %scert and %skey",
			strings.Trim(reason, `"`), prefix, prefix)
	}
	if _, reason, ok := strings.Cut(status.Convert(err).Message(), "x509: "); ok {
		return TLSError, fmt.Errorf("the server's certificate is not trusted (%s): check %scacert and the URL's host",
			strings.Trim(reason, `"`), prefix)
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
	ctx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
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
func Advise(err error, prefix string) error {
	if needsUser(err) {
		return fmt.Errorf("%w: give NAME:PASSWORD with %suser", err, prefix)
	}
	return err
}

// Survey is wire.Servers.Survey on new connections, whose errors have their
// cause. The caller closes the servers.
func Survey(ctx context.Context, cli *clientv3.Client) (*wire.Servers, []wire.Reply[wire.Report]) {
	// A server that rejects a certificate closes the connection, and the reset
	// can overtake the TLS alert that gives the reason.
	const attempts = 5
	reset := func(r wire.Reply[wire.Report]) bool { return mentions(r.Err, "broken pipe", "reset by peer") }
	for i := 1; ; i++ {
		servers := wire.ServersOf(cli)
		replies := servers.Survey(ctx, wire.LongWait)
		if i == attempts || !slices.ContainsFunc(replies, reset) {
			return servers, replies
		}
		servers.Close()
	}
}

// Find returns the denials of cli's servers, each with its endpoint. Call it
// after a timeout: wrong TLS settings make requests time out as if the servers
// were down.
func Find(ctx context.Context, cli *clientv3.Client, prefix string) (denials []error) {
	ctx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	servers, replies := Survey(ctx, cli)
	servers.Close()
	for _, r := range replies {
		if kind, err := Diagnose(ctx, r.Endpoint, r.Err, prefix); kind != "" {
			denials = append(denials, fmt.Errorf("%s: %w", r.Endpoint, err))
		}
	}
	return denials
}
