package metaetcd

import (
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"log/slog"
	"slices"
	"strings"

	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc"

	"github.com/metaetcd/metaetcd/internal/cluster/configfile"
	"github.com/metaetcd/metaetcd/internal/cluster/directory"
	"github.com/metaetcd/metaetcd/internal/cluster/topology"
	"github.com/metaetcd/metaetcd/internal/keyspace"
)

// Connect opens the meta cluster that a [configuration file] names, or creates
// it if its clusters are empty. The file is that of the metaetcd command. Connect
// ignores its sections for `metaetcd serve` and `metaetcd node`, and the command's
// environment variables.
//
// The client owns its connections, and [Client.Close] closes them. It follows
// members that are added or replaced, and a new coordinator. The file stays
// valid while one of the members in it still runs at the listed endpoints.
// Sharding and rules that the file omits are taken from the meta cluster.
//
// Each function in adjust may change the settings before anything is dialed,
// for example to set Logger and Metrics. It sees the file's settings and Dial.
// Coordinator and Members are empty, and must stay so. To change endpoints or
// credentials, call [ReadConfig] and [ConnectConfig] instead.
//
// Connect waits and fails as [New] does, and ctx applies only to the call. For
// a file that is unreadable or invalid, the error wraps [ErrConfig] and the
// cause. After an error there is nothing to close.
//
// [configuration file]: https://github.com/metaetcd/metaetcd/blob/main/docs/reference/file.md
func Connect(ctx context.Context, path string, adjust ...func(*Config)) (*Client, error) {
	cfg, err := ReadConfig(path)
	if err != nil {
		return nil, err
	}
	return cfg.connect(ctx, adjust...)
}

// ConnectConfig is [Connect] for a configuration that the program has parsed and
// changed, or built itself. It does not change cfg, which may be used again.
func ConnectConfig(ctx context.Context, cfg *ConnConfig) (*Client, error) {
	if cfg == nil {
		return nil, invalid("the ConnConfig is nil")
	}
	return cfg.connect(ctx)
}

// ConnConfig says how [ConnectConfig] reaches a meta cluster. [ReadConfig] and
// [ParseConfig] fill it in from a configuration file, and a program may then change
// any field. A program without a file sets at least Coordinator and Members.
type ConnConfig struct {
	// Config has the settings. Its own Coordinator and Members must stay empty. If
	// Dial is nil, clusters that are added or replaced are dialed like the others.
	Config

	// Coordinator is the cluster that allocates revisions. Its Name is ignored.
	Coordinator ClusterConfig
	// Members are the clusters that store keys. Log them with fmt.Sprint or
	// zap.Stringers, which hide their passwords; see [Credentials].
	Members []ClusterConfig
	// Credentials apply to every cluster, except where it has its own.
	Credentials Credentials
	// DialOptions apply to the connections to every cluster. Add interceptors with
	// grpc.WithChainUnaryInterceptor and grpc.WithChainStreamInterceptor: the options
	// without "Chain" would replace clientv3's own, which log in and retry.
	// Interceptors also see calls fail with the code Internal and "not sent". Those are
	// harmless: they are how the client picks one server to check its identity.
	DialOptions []grpc.DialOption

	fileHandle
}

// fileHandle keeps the parsed file. The alias keeps the embedded field unexported.
type fileHandle = configfile.Handle

// ClusterConfig says how to reach one etcd cluster.
type ClusterConfig struct {
	// Name identifies a member; see [Member].
	Name string
	// Endpoints are the client URLs of the cluster's servers. HOST:PORT means https
	// if the credentials have certificates or TLS, and otherwise http.
	Endpoints []string
	// Credentials override those of the [ConnConfig]. A cluster with a Username of
	// its own inherits no password, and one with certificate files inherits no TLS.
	Credentials Credentials
}

// Credentials authenticate a client and an etcd cluster to each other.
//
// The client reads the files again for each connection or login, so they can be
// rotated. If that fails, it logs a warning and uses what it last read. Relative
// paths are resolved once, when the client connects.
//
// fmt, slog and zap show no password for Credentials, a [ClusterConfig] or a
// [ConnConfig]. JSON and YAML keep it, so that a program can store its configuration.
// Loggers encode other types as JSON, so never give them a slice, map or struct that
// contains a Password. A PasswordFile is safe everywhere.
type Credentials struct {
	// CAFile has the CA certificates that verify the servers. The default is the
	// system's.
	CAFile string
	// CertFile and KeyFile have the client certificate and its key.
	CertFile, KeyFile string
	// TLS, if set, is used instead of those three files.
	TLS *tls.Config

	// Username is the etcd user to log in as. It needs PasswordFile or Password.
	Username string
	// PasswordFile has the user's password as its only line, in UTF-8, or in UTF-16
	// with a byte order mark.
	PasswordFile string
	// Password, if set, is used instead of PasswordFile. It needs Username in the
	// same Credentials.
	Password string
}

// String describes c without its password and keys.
func (c Credentials) String() string {
	name, _, _ := strings.Cut(c.Username, ":") // in case it is NAME:PASSWORD, as in the file
	return fmt.Sprintf("{CAFile:%q CertFile:%q KeyFile:%q TLS:%t Username:%q PasswordFile:%q Password:%t}",
		c.CAFile, c.CertFile, c.KeyFile, c.TLS != nil, name, c.PasswordFile, c.Password != "")
}

// GoString is String for the verb %#v.
func (c Credentials) GoString() string { return "metaetcd.Credentials" + c.String() }

// LogValue is String for package slog.
func (c Credentials) LogValue() slog.Value { return slog.StringValue(c.String()) }

// String describes c without its password and keys.
func (c ClusterConfig) String() string {
	return fmt.Sprintf("{Name:%s Endpoints:%v Credentials:%v}", c.Name, c.Endpoints, c.Credentials)
}

// LogValue is String for package slog.
func (c ClusterConfig) LogValue() slog.Value { return slog.StringValue(c.String()) }

// String describes cc without its passwords and keys.
func (cc ConnConfig) String() string {
	return fmt.Sprintf("{Config:%+v Coordinator:%v Members:%v Credentials:%v}", cc.Config, cc.Coordinator, cc.Members, cc.Credentials)
}

// LogValue is String for package slog.
func (cc ConnConfig) LogValue() slog.Value { return slog.StringValue(cc.String()) }

// ReadConfig reads the configuration file of [Connect], and makes the paths in it
// absolute. It opens no other file and contacts no cluster. The file may lack what
// the program adds later, such as a password. Errors wrap [ErrConfig] and the cause.
func ReadConfig(path string) (*ConnConfig, error) {
	file, err := configfile.Read(path)
	if err != nil {
		return nil, configError{err}
	}
	return connConfigOf(file)
}

// ParseConfig is [ReadConfig] for the content of a file. Its relative paths start
// at the current working directory.
func ParseConfig(text []byte) (*ConnConfig, error) {
	file, err := configfile.Parse(text)
	if err != nil {
		return nil, configError{err}
	}
	return connConfigOf(file)
}

func connConfigOf(file *configfile.File) (*ConnConfig, error) {
	if err := file.MakePathsAbsolute(); err != nil {
		return nil, configError{err}
	}
	settings, err := file.Config()
	if err == nil && len(file.Members) > 0 {
		err = file.CheckPlacement(file.Names()) // unlike New, it names the line
	}
	if err != nil {
		return nil, configError{err}
	}
	cc := &ConnConfig{
		Config:      configOf(settings),
		Coordinator: clusterConfigOf("", file.Coordinator),
		Credentials: credentialsOf(file.Credentials),
		fileHandle:  configfile.NewHandle(file),
	}
	for _, m := range file.Members {
		cc.Members = append(cc.Members, clusterConfigOf(m.Name, m.Cluster))
	}
	return cc, nil
}

func init() { configfile.ToPublic = configOf }

// configOf converts a file's settings and, once it has been dialed, its clients.
func configOf(c configfile.Config) Config {
	cfg := Config{
		Coordinator:      c.Coordinator,
		Dial:             dialOf(c.Dial),
		AutoCompaction:   AutoCompaction(c.AutoCompaction),
		SpaceReserve:     c.SpaceReserve,
		MaxTxnOps:        c.MaxTxnOps,
		MemberTxnOps:     c.MemberTxnOps,
		MemberTimeout:    c.MemberTimeout,
		AwayTimeout:      c.AwayTimeout,
		CacheEntries:     c.CacheEntries,
		LogBytes:         c.LogBytes,
		ProgressInterval: c.ProgressInterval,
		Canary:           c.Canary,
	}
	cfg.Sharding, cfg.Placement = placementOf(c.Placement)
	for _, m := range c.Members {
		cfg.Members = append(cfg.Members, Member(m))
	}
	return cfg
}

func dialOf(dial configfile.DialFunc) func(context.Context, MemberInfo) (*clientv3.Client, error) {
	if dial == nil {
		return nil
	}
	return func(ctx context.Context, m MemberInfo) (*clientv3.Client, error) {
		return dial(ctx, m.Name, m.Endpoints)
	}
}

func clusterConfigOf(name string, c configfile.Cluster) ClusterConfig {
	return ClusterConfig{Name: name, Endpoints: slices.Clone(c.Endpoints), Credentials: credentialsOf(c.Credentials)}
}

func credentialsOf(c configfile.Credentials) Credentials {
	name, password, _ := strings.Cut(c.User, ":")
	return Credentials{
		CAFile: c.CACert, CertFile: c.Cert, KeyFile: c.Key,
		Username: name, Password: password, PasswordFile: c.PasswordFile,
	}
}

// clusters returns the endpoints and credentials as the dialer takes them. The
// result also tells which settings the parsed file has omitted.
func (cc *ConnConfig) clusters() (_ *configfile.File, err error) {
	file := configfile.Of(cc).OnlySettings()
	if file.Credentials, err = cc.Credentials.internal(); err != nil {
		return nil, err
	}
	if file.Coordinator, err = cc.Coordinator.internal(); err != nil {
		return nil, fmt.Errorf("coordinator: %w", err)
	}
	for _, m := range cc.Members {
		cluster, err := m.internal()
		if err != nil {
			return nil, fmt.Errorf("member %s: %w", m.Name, err)
		}
		file.Members = append(file.Members, configfile.Member{Name: m.Name, Cluster: cluster})
	}
	return file, file.MakePathsAbsolute()
}

func (c ClusterConfig) internal() (configfile.Cluster, error) {
	credentials, err := c.Credentials.internal()
	return configfile.Cluster{Endpoints: c.Endpoints, Credentials: credentials}, err
}

func (c Credentials) internal() (configfile.Credentials, error) {
	to := configfile.Credentials{TLS: c.TLS.Clone(), User: c.Username}
	if c.TLS == nil {
		to.CACert, to.Cert, to.Key = c.CAFile, c.CertFile, c.KeyFile
	}
	switch {
	case strings.Contains(c.Username, ":"):
		return to, errors.New("the Username has a colon: set the Password separately")
	case c.Password == "":
		to.PasswordFile = c.PasswordFile
	case c.Username == "":
		return to, errors.New("a Password needs a Username")
	default:
		to.User += ":" + c.Password
	}
	return to, nil
}

// configError is a TopologyError of kind ErrConfig that also wraps its cause.
type configError struct{ cause error }

func (e configError) Error() string   { return "metaetcd: configuration: " + e.cause.Error() }
func (e configError) Unwrap() []error { return []error{invalid("%v", e.cause), e.cause} }

func (cc *ConnConfig) connect(ctx context.Context, adjust ...func(*Config)) (*Client, error) {
	file, err := cc.clusters()
	if err != nil {
		return nil, configError{err}
	}
	dialer := configfile.Dialer{Options: slices.Clone(cc.DialOptions)}
	cfg := cc.Config
	if cfg.Dial == nil {
		cfg.Dial = dialOf(dialer.Recorded(file))
	}
	for _, change := range adjust {
		if change != nil {
			change(&cfg)
		}
	}
	if cfg.Coordinator != nil || len(cfg.Members) > 0 {
		return nil, invalid("Connect creates the clients in Config.Coordinator and Config.Members: call New to use your own")
	}

	dialer.Logger = cfg.Logger
	clusters, err := dialer.Connect(ctx, file)
	if err != nil {
		return nil, configError{err}
	}
	dialed := configOf(clusters.Config)
	cfg.Coordinator, cfg.Members = dialed.Coordinator, dialed.Members
	c, err := newCompleted(ctx, cfg, file)
	if err != nil {
		_ = clusters.Close() // err says more
		return nil, err
	}
	c.clusters = clusters
	return c, nil
}

// newCompleted is New for a file that may give only a part of the placement,
// such as the rules. New compares the whole. If it finds a difference, it has
// written nothing, and is called again with the rest filled in.
func newCompleted(ctx context.Context, cfg Config, file *configfile.File) (*Client, error) {
	c, mismatch := New(ctx, cfg)
	if !errors.Is(mismatch, ErrSharding) && !errors.Is(mismatch, ErrSlots) {
		return c, mismatch
	}
	dir := directory.New(cfg.engine().Clusters()) //nolint:contextcheck // it is closed below
	recorded, err := dir.Newest(ctx, directory.Search{})
	dir.Close()
	if err != nil {
		return nil, errors.Join(mismatch, publicError(err))
	}
	given := specOf(cfg.Sharding, cfg.Placement)
	cfg.Sharding, cfg.Placement = placementOf(file.CompletePlacement(given, file.Names(), recorded))
	return New(ctx, cfg)
}

func specOf(s Sharding, placement []Rule) topology.Spec {
	return topology.Spec{
		Slots:  s.Slots,
		Policy: keyspace.Policy{Segments: s.Segments, Separator: s.Separator},
		Rules:  rules(placement),
	}
}

// placementOf is the inverse of specOf.
func placementOf(spec topology.Spec) (s Sharding, placement []Rule) {
	for _, r := range spec.Rules {
		placement = append(placement, Rule(r))
	}
	return Sharding{Segments: spec.Policy.Segments, Separator: spec.Policy.Separator, Slots: spec.Slots}, placement
}
