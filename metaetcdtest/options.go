package metaetcdtest

import (
	"os"
	"path/filepath"

	"go.uber.org/zap"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/server/v3/embed"

	"github.com/metaetcd/metaetcd"
)

// Option configures [New], [Start] and [Plain].
type Option func(*options)

type options struct {
	sharding     metaetcd.Sharding
	placement    []metaetcd.Rule
	servers      int
	coordinators int
	noFsync      bool
	secure       bool
	adjust       []func(*embed.Config)
	clients      []func(*clientv3.Config)
	logger       *zap.Logger
	binaries     []string
	nodes        int // number of nodes that have been assigned a binary
}

func newOptions(opts []Option) *options {
	o := &options{servers: 1, coordinators: 1, logger: zap.NewNop()}
	for _, opt := range opts {
		opt(o)
	}
	return o
}

// WithSharding sets the sharding of the meta cluster. By default, the whole key
// determines its member.
func WithSharding(s metaetcd.Sharding) Option {
	return func(o *options) { o.sharding = s }
}

// WithPlacement sets the placement rules of the meta cluster. They refer to the
// members by the names that [New] gives them.
func WithPlacement(rules ...metaetcd.Rule) Option {
	return func(o *options) { o.placement = rules }
}

// WithServers makes every member, and the etcd of [Plain], a cluster of n
// servers. The default is 1.
func WithServers(n int) Option {
	return func(o *options) { o.servers = max(n, 1) }
}

// WithCoordinatorServers makes the coordinator a cluster of n servers. The default is 1.
func WithCoordinatorServers(n int) Option {
	return func(o *options) { o.coordinators = max(n, 1) }
}

// WithUnsafeNoFsync lets the members acknowledge writes before they reach the
// disk. That is faster, and safe as long as only processes crash and not the
// machine. The coordinator never syncs.
func WithUnsafeNoFsync() Option {
	return func(o *options) { o.noFsync = true }
}

// WithEtcdConfig adjusts the configuration of every etcd server, including the
// coordinator's, before each start. Calls to adjust may be concurrent. The function
// must not change addresses, names or directories.
func WithEtcdConfig(adjust func(*embed.Config)) Option {
	return func(o *options) { o.adjust = append(o.adjust, adjust) }
}

// WithClientConfig adjusts the configuration of every etcd client before it is
// opened. The default DialOptions make a client reconnect within half a second,
// because tests restart servers often. Clear them to get clientv3's usual
// backoff.
func WithClientConfig(adjust func(*clientv3.Config)) Option {
	return func(o *options) { o.clients = append(o.clients, adjust) }
}

// WithEtcdBinaries runs every server as a separate process. The coordinator
// runs the first binary, the first member the next, and so on round-robin, so a
// meta cluster can mix etcd versions. By default, servers run in the test's
// process, unless the environment variable METAETCDTEST_ETCD lists binaries for
// [New], separated as in PATH.
//
// Servers in separate processes honor only some settings of [WithEtcdConfig]:
// heartbeat and election timing, the quota, request limits, the snapshot count,
// the bcrypt cost, automatic compaction and, from etcd 3.7 on, distributed tracing.
// If a binary is replaced on disk while its node is stopped, [Node.Start] runs the
// new binary.
func WithEtcdBinaries(paths ...string) Option {
	return func(o *options) { o.binaries = paths }
}

// WithProcesses runs every server as a separate process, so that it can be
// killed and frozen. The process is the test binary itself, whose TestMain must
// call [ServeProcess] first. The limits on configuration described at
// [WithEtcdBinaries] apply.
func WithProcesses() Option {
	return func(o *options) {
		self, err := os.Executable()
		if err != nil {
			self = os.Args[0]
		}
		o.binaries = []string{self}
	}
}

// binariesFromEnv sets the default binaries for New.
func binariesFromEnv(o *options) { o.binaries = filepath.SplitList(os.Getenv("METAETCDTEST_ETCD")) }

// nextBinary returns the binary for the next node, or "" for embedded servers.
func (o *options) nextBinary() string {
	if len(o.binaries) == 0 {
		return ""
	}
	o.nodes++
	return o.binaries[(o.nodes-1)%len(o.binaries)]
}

// WithLogger makes the embedded etcd servers, the etcd clients and the metaetcd
// clients log to lg. By default they are silent. A server's fatal error is
// printed to standard error in either case.
func WithLogger(lg *zap.Logger) Option {
	return func(o *options) { o.logger = lg }
}
