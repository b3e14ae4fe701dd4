// Package connect creates clients from flags, environment variables and a
// configuration file. It validates the configuration before it contacts any
// cluster.
package connect

import (
	"time"

	"github.com/spf13/pflag"
	"google.golang.org/grpc"

	"github.com/metaetcd/metaetcd/cmd/metaetcd/internal/cli"
	"github.com/metaetcd/metaetcd/internal/configfile"
)

// Flags name the clusters of a meta cluster and how to reach them.
type Flags struct {
	*Settings
	// DialOptions are additional options for all clients.
	DialOptions []grpc.DialOption

	coordinator urlList
	members     memberList
	credentials configfile.Credentials
	timeout     time.Duration
}

// AddFlags adds --coordinator, --member and the related flags.
func AddFlags(fs *pflag.FlagSet) *Flags {
	f := &Flags{Settings: AddSettings(fs)}
	fs.Var(&f.coordinator, "coordinator", "`URLs` of the coordinator, comma-separated")
	fs.Var(&f.members, "member", "`NAME=URL[,URL…]` of a member; repeat for each member")
	fs.Var((*path)(&f.credentials.CACert), "cacert", "`file` with the CA certificates to verify the clusters (default: the system's)")
	fs.Var((*path)(&f.credentials.Cert), "cert", "`file` with the client certificate for the clusters")
	fs.Var((*path)(&f.credentials.Key), "key", "`file` with the key of --cert")
	fs.StringVar(&f.credentials.User, "user", "", "`NAME:PASSWORD` for the clusters; prefer the environment or the configuration file")
	fs.DurationVar(&f.timeout, "dial-timeout", 10*time.Second, "timeout for the clusters at startup, and for each request of check and snapshot save")
	return f
}

// Timeout returns the value of --dial-timeout.
func (f *Flags) Timeout() time.Duration { return f.timeout }

// merged overrides the file with the flags and validates the result.
func (f *Flags) merged() (*configfile.File, error) {
	file, err := f.File()
	if err != nil {
		return nil, err
	}
	file.Credentials = f.credentials.Or(file.Credentials)
	if len(f.coordinator) > 0 {
		file.Coordinator.Endpoints = f.coordinator
	}
	if len(f.members) > 0 {
		if file.Members, err = f.members.parse(); err != nil {
			return nil, cli.Usagef("--member: %w", err)
		}
	}
	if err := file.Check(); err != nil {
		return nil, cli.Usagef("%w", err)
	}
	if f.timeout <= 0 {
		return nil, cli.Usagef("--dial-timeout must be more than 0")
	}
	return file, nil
}
