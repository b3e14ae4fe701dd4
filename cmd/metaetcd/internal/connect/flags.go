// Package connect creates clients from flags, environment variables and a
// configuration file. It validates the configuration before it contacts any
// cluster.
package connect

import (
	"strconv"
	"strings"
	"time"

	"github.com/spf13/pflag"
	"google.golang.org/grpc"

	"github.com/metaetcd/metaetcd/cmd/metaetcd/internal/cli"
	"github.com/metaetcd/metaetcd/internal/cluster/configfile"
)

// Flags name the clusters of a meta cluster and how to reach them.
type Flags struct {
	*Settings
	// DialOptions are additional options for all clients.
	DialOptions []grpc.DialOption

	coordinator urlList
	members     memberList
	unnamed     urlList
	credentials configfile.Credentials
	timeout     time.Duration
}

// AddFlags adds --coordinator, --member and the related flags.
func AddFlags(fs *pflag.FlagSet) *Flags {
	f := &Flags{Settings: AddSettings(fs)}
	fs.Var(&f.coordinator, "coordinator", "`URLs` of the coordinator, comma-separated")
	fs.Var(&f.members, "member", "`NAME=URL[,URL…]` of a member; repeat for each member")
	fs.Var(&f.unnamed, "members", "`URLs` of the members, one for each, instead of --member; their names are read from them, and new ones become member-1, member-2…")
	fs.StringVar(&f.credentials.CACert, "cacert", "",
		"`file` with the CA certificates to verify the clusters (default: the system's)")
	fs.StringVar(&f.credentials.Cert, "cert", "", "`file` with the client certificate for the clusters")
	fs.StringVar(&f.credentials.Key, "key", "", "`file` with the key of --cert")
	fs.StringVar(&f.credentials.User, "user", "",
		"`NAME:PASSWORD` for the clusters; prefer the environment or the configuration file")
	fs.StringVar(&f.credentials.PasswordFile, "password-file", "", "`file` with the password, for a user that is given as NAME alone")
	fs.DurationVar(&f.timeout, "dial-timeout", 10*time.Second,
		"timeout for opening the meta cluster, and for each request of an administrative command")
	// the names that Azure/metaetcd uses
	for name, target := range map[string]string{"ca-cert": "cacert", "client-cert": "cert", "client-cert-key": "key"} {
		fs.VarPF(alias{fs, target}, name, "", "same as --"+target).Hidden = true
	}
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
	if err := f.overrideMembers(file); err != nil {
		return nil, err
	}
	if err := file.Check(); err != nil {
		return nil, cli.Usagef("%w", err)
	}
	if f.timeout <= 0 {
		return nil, cli.Usagef("--dial-timeout must be more than 0")
	}
	return file, nil
}

func (f *Flags) overrideMembers(file *configfile.File) (err error) {
	unnamed := f.unnamed
	if _, err := strconv.Atoi(unnamed.String()); err == nil {
		unnamed = nil // METAETCD_MEMBERS is set for `metaetcd dev`, which takes a number
	}
	switch text := unnamed.String(); {
	case len(unnamed) > 0 && len(f.members) > 0:
		return cli.Usagef("give either --member or --members")
	case len(f.members) > 0:
		if file.Members, err = f.members.parse(); err != nil {
			return cli.Usagef("--member: %w", err)
		}
	case userinfo.MatchString(text):
		return cli.Usagef("--members: %w", configfile.ErrCredentialsInURL)
	case strings.Contains(text, "="):
		return cli.Usagef("--members takes URLs without names; give NAME=URL with --member")
	case len(unnamed) > 0:
		file.Members = nil
		for _, url := range unnamed {
			file.Members = append(file.Members,
				configfile.Member{Endpoints: []string{url}})
		}
	}
	return nil
}
