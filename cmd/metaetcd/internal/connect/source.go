package connect

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"time"

	"github.com/spf13/pflag"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"

	"github.com/metaetcd/metaetcd/cmd/metaetcd/internal/cli"
	"github.com/metaetcd/metaetcd/internal/format"
)

// Source names the plain etcd or the snapshot file to import.
type Source struct{ cluster Cluster }

// AddSourceFlags adds --from and the related flags.
func AddSourceFlags(fs *pflag.FlagSet) *Source {
	s := &Source{}
	fs.StringSliceVar(&s.cluster.Endpoints, "from", nil, "`URLs` of the etcd to import, comma-separated, or the path of a snapshot")
	fs.StringVar(&s.cluster.CACert, "from-cacert", "", "`file` with the CA certificates to verify the source (default: the system's)")
	fs.StringVar(&s.cluster.Cert, "from-cert", "", "`file` with the client certificate for the source")
	fs.StringVar(&s.cluster.Key, "from-key", "", "`file` with the key of --from-cert")
	fs.StringVar(&s.cluster.User, "from-user", "", "`NAME:PASSWORD` for the source; prefer the environment")
	return s
}

// File returns the path of the snapshot, or "" if the source is an etcd.
func (s *Source) File() string {
	if from := s.cluster.Endpoints; len(from) == 1 && !strings.Contains(from[0], "://") {
		return from[0]
	}
	return ""
}

// Check validates the flags.
func (s *Source) Check() error {
	if len(s.cluster.Endpoints) == 0 {
		return cli.Usagef("nothing to import: name an etcd or a snapshot with --from")
	}
	if s.File() != "" {
		if s.cluster.files() || s.cluster.User != "" {
			return cli.Usagef("--from-cacert, --from-cert, --from-key and --from-user are for an etcd, and %s is a file", s.File())
		}
		return nil
	}
	secure, err := s.cluster.check()
	if err != nil {
		return cli.Usagef("--from: %w", err)
	}
	if s.cluster.files() && !secure {
		return cli.Usagef("--from: certificates are set, but no URL begins with https://")
	}
	return nil
}

// Dial connects to the etcd, which must respond within timeout. id identifies
// its cluster.
func (s *Source) Dial(ctx context.Context, timeout time.Duration, lg *zap.Logger) (client *clientv3.Client, id string, err error) {
	client, err = (&Clusters{timeout: timeout, logger: lg}).dial(ctx, &s.cluster)
	if err != nil {
		return nil, "", fmt.Errorf("--from: %w", err)
	}
	once, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	resp, err := client.Get(once, format.FirstUserKey, clientv3.WithKeysOnly())
	if err != nil {
		if errors.Is(err, context.DeadlineExceeded) {
			err = fmt.Errorf("no response from %s within %s", strings.Join(s.cluster.Endpoints, ", "), timeout)
		}
		return nil, "", errors.Join(fmt.Errorf("--from: %w", err), client.Close())
	}
	return client, fmt.Sprintf("etcd cluster %x", resp.Header.ClusterId), nil
}

// Timeout returns the value of --dial-timeout.
func (f *Flags) Timeout() time.Duration { return f.timeout }
