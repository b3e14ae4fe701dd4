// Package connect creates clients from flags, environment variables and a
// configuration file. It validates the configuration before it contacts any
// cluster.
package connect

import (
	"strings"
	"time"

	"github.com/spf13/pflag"
	"go.yaml.in/yaml/v3"
	"google.golang.org/grpc"

	"github.com/metaetcd/metaetcd/cmd/metaetcd/internal/cli"
)

// Flags name the clusters of a meta cluster and how to reach them.
type Flags struct {
	// DialOptions are additional options for all clients.
	DialOptions []grpc.DialOption

	fs *pflag.FlagSet

	coordinator []string
	members     memberList
	tls         Credentials
	segments    int
	separator   string
	slots       int
	file        string
	timeout     time.Duration
}

// AddFlags adds --coordinator, --member and the related flags.
func AddFlags(fs *pflag.FlagSet) *Flags {
	f := &Flags{fs: fs}
	fs.StringSliceVar(&f.coordinator, "coordinator", nil, "`URLs` of the coordinator, comma-separated")
	fs.Var(&f.members, "member", "`NAME=URL[,URL…]` of a member; repeat for each member")
	fs.StringVar(&f.tls.CACert, "cacert", "", "`file` with the CA certificates to verify the clusters (default: the system's)")
	fs.StringVar(&f.tls.Cert, "cert", "", "`file` with the client certificate for the clusters")
	fs.StringVar(&f.tls.Key, "key", "", "`file` with the key of --cert")
	fs.StringVar(&f.tls.User, "user", "", "`NAME:PASSWORD` for the clusters; prefer the environment or the configuration file")
	fs.IntVar(&f.segments, "segments", 0, "number of leading path segments that determine a key's member; 0 means the whole key (default: as recorded)")
	fs.StringVar(&f.separator, "separator", "", "`character` that ends a path segment (default: as recorded, or /)")
	fs.IntVar(&f.slots, "slots", 0, "number of hash slots (default: as recorded, or 4096)")
	fs.StringVar(&f.file, "config", "", "YAML configuration `file`")
	fs.DurationVar(&f.timeout, "dial-timeout", 10*time.Second, "timeout for the clusters at startup, and for each request of check and snapshot save")
	return f
}

// ServeSection applies the serve section of the file to the flags that neither
// the command line nor the environment has set.
func (f *Flags) ServeSection() error {
	if f.file == "" {
		return nil
	}
	file, err := readFile(f.file)
	if err != nil {
		return err
	}
	for i := 0; i+1 < len(file.Serve.Content); i += 2 {
		name, value := file.Serve.Content[i], file.Serve.Content[i+1]
		flag := f.fs.Lookup(name.Value)
		if flag == nil {
			return cli.Usagef("--config %s: line %d: `metaetcd serve` has no flag --%s", f.file, name.Line, name.Value)
		}
		if flag.Changed {
			continue
		}
		if err := f.fs.Set(name.Value, flagValue(value)); err != nil {
			return cli.Usagef("--config %s: line %d: %w", f.file, name.Line, err)
		}
	}
	return nil
}

// flagValue formats a YAML value as a command-line argument.
func flagValue(value *yaml.Node) string {
	if value.Kind != yaml.SequenceNode {
		return value.Value
	}
	var all []string
	for _, one := range value.Content {
		all = append(all, one.Value)
	}
	return strings.Join(all, ",")
}
