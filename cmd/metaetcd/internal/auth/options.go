package auth

import (
	"cmp"
	"math"
	"slices"
	"strings"
	"time"

	"github.com/spf13/pflag"
	etcdauth "go.etcd.io/etcd/server/v3/auth"
	"go.uber.org/zap"
	"golang.org/x/crypto/bcrypt"

	"github.com/metaetcd/metaetcd/cmd/metaetcd/internal/cli"
	"github.com/metaetcd/metaetcd/internal/pemfile"
)

// Options holds the flags, which have etcd's names and defaults.
type Options struct {
	token      string
	ttlSeconds uint
	bcryptCost int
}

// AddFlags adds the flags.
func AddFlags(fs *pflag.FlagSet) *Options {
	o := &Options{}
	fs.StringVar(&o.token, "auth-token", "simple",
		"`kind` of the tokens that users get when they log in: simple, or "+jwtForm)
	fs.UintVar(&o.ttlSeconds, "auth-token-ttl", 300, "`seconds` after which an unused simple token expires")
	fs.IntVar(&o.bcryptCost, "bcrypt-cost", bcrypt.DefaultCost, "`cost` of hashing new passwords, from 4 to 31")
	return o
}

const jwtForm = "jwt,sign-method=RS256,priv-key=FILE[,pub-key=FILE][,ttl=5m]"

var jwtOptions = []string{"sign-method", "priv-key", "pub-key", "ttl"}

// Check validates the flags and the keys that they name.
func (o *Options) Check() error {
	switch {
	case o.bcryptCost < bcrypt.MinCost || o.bcryptCost > bcrypt.MaxCost:
		return cli.Usagef("--bcrypt-cost is %d, but must be between %d and %d",
			o.bcryptCost, bcrypt.MinCost, bcrypt.MaxCost)
	case o.ttlSeconds < 1 || o.ttlSeconds > math.MaxInt32:
		return cli.Usagef("--auth-token-ttl is %d, but must be between 1 and %d", o.ttlSeconds, math.MaxInt32)
	}
	_, err := o.provider()
	return err
}

// provider returns etcd's token provider. For simple tokens, it returns a provider
// that issues and accepts no tokens, because etcd keeps simple tokens in a server's
// memory.
func (o *Options) provider() (etcdauth.TokenProvider, error) {
	spec := o.token
	if spec == "simple" {
		spec = ""
	}
	kind, options, _ := strings.Cut(spec, ",")
	known := spec == "" || kind == "jwt" && !slices.ContainsFunc(strings.Split(options, ","), func(option string) bool {
		name, _, _ := strings.Cut(option, "=")
		return !slices.Contains(jwtOptions, name)
	})
	if !known {
		return nil, cli.Usagef("--auth-token: want simple, or %s", jwtForm)
	}
	provider, err := etcdauth.NewTokenProvider(zap.NewNop(), spec, nil, 0)
	if err != nil {
		err = cmp.Or(pemfile.CheckPlain(keyFiles(options)...), err) // etcd reads them itself
		return nil, cli.Usagef("--auth-token: want %s, with readable keys for that method: %w", jwtForm, err)
	}
	return provider, nil
}

// keyFiles returns the paths in the options of a JWT provider.
func keyFiles(options string) (paths []string) {
	for option := range strings.SplitSeq(options, ",") {
		if _, path, ok := strings.Cut(option, "-key="); ok {
			paths = append(paths, path)
		}
	}
	return paths
}

func (o *Options) newTokens() (*tokens, error) {
	provider, err := o.provider()
	if err != nil {
		return nil, err
	}
	t := &tokens{provider: provider}
	if o.token == "simple" {
		t.simple = newSimpleTokens(time.Duration(o.ttlSeconds) * time.Second)
	}
	return t, nil
}
