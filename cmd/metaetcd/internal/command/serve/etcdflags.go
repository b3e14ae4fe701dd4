package serve

import (
	"fmt"
	"os"
	"slices"
	"strconv"
	"strings"

	"github.com/spf13/pflag"

	"go.etcd.io/etcd/pkg/v3/flags"

	"github.com/metaetcd/metaetcd/cmd/metaetcd/internal/cli"
	"github.com/metaetcd/metaetcd/internal/cluster/configfile"
)

// sharedFlags are etcd's flags that serve has too.
var sharedFlags = strings.Fields(`
	name listen-client-urls listen-client-http-urls listen-metrics-urls advertise-client-urls socket-reuse-port socket-reuse-address
	cert-file key-file client-cert-auth trusted-ca-file client-crl-file client-cert-allowed-hostname tls-min-version tls-max-version cipher-suites
	max-request-bytes max-concurrent-streams grpc-keepalive-min-time grpc-keepalive-interval grpc-keepalive-timeout
	auth-token auth-token-ttl bcrypt-cost cors host-whitelist enable-grpc-gateway enable-pprof metrics
	log-level log-format log-outputs enable-log-rotation log-rotation-config-json
	enable-distributed-tracing distributed-tracing-address distributed-tracing-service-name distributed-tracing-instance-id
	distributed-tracing-sampling-rate`)

// otherFlags are the rest of etcd's flags, including the flags of etcd 3.5, and the
// sections of its configuration file. Switches take no value. A flag without a reason
// is ignored. If serve defines one of these names, it counts as shared.
var otherFlags = []struct{ names, switches, reason string }{
	{
		names: "logger client-cert-file client-key-file v2-deprecation warning-unary-request-duration self-signed-cert-validity",
	},
	{
		names: `data-dir wal-dir max-snapshots max-wals snapshot-count snapshot-catchup-entries quota-backend-bytes
			backend-bbolt-freelist-type backend-batch-interval backend-batch-limit bootstrap-defrag-threshold-megabytes
			compaction-batch-limit compaction-sleep-interval corrupt-check-time compact-hash-check-time warning-apply-duration feature-gates`,
		switches: `unsafe-no-fsync memory-mlock initial-corrupt-check compact-hash-check-enabled enable-lease-checkpoint
			enable-lease-checkpoint-persist txn-mode-write-with-shared-buffer stop-grpc-service-on-defrag`,
		reason: "belongs on the etcd servers of the members and the coordinator: metaetcd serve stores no data",
	},
	{
		names: `listen-peer-urls initial-advertise-peer-urls initial-cluster initial-cluster-state initial-cluster-token
			heartbeat-interval election-timeout raft-read-timeout raft-write-timeout max-learners downgrade-check-time wait-cluster-ready-timeout
			discovery discovery-proxy discovery-fallback discovery-srv discovery-srv-name discovery-endpoints discovery-token discovery-config
			discovery-dial-timeout discovery-request-timeout discovery-keepalive-time discovery-keepalive-timeout
			discovery-cert discovery-key discovery-cacert discovery-user discovery-password
			peer-cert-file peer-key-file peer-client-cert-file peer-client-key-file peer-trusted-ca-file peer-crl-file
			peer-cert-allowed-cn peer-cert-allowed-hostname peer-transport-security`,
		switches: `initial-election-tick-advance strict-reconfig-check pre-vote force-new-cluster
			discovery-insecure-transport discovery-insecure-skip-tls-verify peer-client-cert-auth peer-auto-tls peer-skip-client-san-verification`,
		reason: "belongs on the etcd servers of the members and the coordinator: metaetcd serve has no peers, and finds its clusters by --coordinator and --member",
	},
	{
		names:  "max-txn-ops watch-progress-notify-interval auto-compaction-mode auto-compaction-retention",
		reason: "belongs on the etcd servers of the members and the coordinator",
	},
	{switches: "auto-tls", reason: "is not supported: give --cert-file and --key-file"},
	{switches: "enable-v2", reason: "is not supported: metaetcd serve offers only version 3 of the API"},
	{names: "config-file", reason: "names a file of etcd: give --config, and put the flags into its section `serve`"},
	{
		names:  "client-transport-security socket-options",
		reason: "is a section of etcd's file: give its settings as flags, such as cert-file",
	},
}

// etcdFlags lets serve take the command line and the environment of an etcd.
type etcdFlags struct {
	fs     *pflag.FlagSet
	shared []string
	other  []*otherFlag
}

// otherFlag is a flag of etcd that serve does not have. It accepts any value,
// because pflag's error would repeat it, and it may be a password.
type otherFlag struct {
	name, reason string
	isSwitch     bool
	set          bool
}

func (*otherFlag) String() string { return "" }
func (*otherFlag) Type() string   { return "string" }

func (f *otherFlag) Set(value string) error {
	f.set = value != ""
	if on, err := strconv.ParseBool(configfile.FlagValue("bool", value)); f.isSwitch && err == nil {
		f.set = on
	}
	return nil
}

// addEtcdFlags adds each etcd flag that fs lacks, as a hidden flag. Call it after all
// other flags are added.
func addEtcdFlags(fs *pflag.FlagSet) *etcdFlags {
	e := &etcdFlags{fs: fs, shared: slices.Clone(sharedFlags)}
	normalize := fs.GetNormalizeFunc()
	fs.SetNormalizeFunc(func(fs *pflag.FlagSet, name string) pflag.NormalizedName {
		return normalize(fs, strings.TrimPrefix(name, "experimental-")) // as etcd 3.5 spells many
	})
	for _, group := range otherFlags {
		switches := strings.Fields(group.switches)
		for _, name := range append(strings.Fields(group.names), switches...) {
			if fs.Lookup(name) != nil {
				e.shared = append(e.shared, name)
				continue
			}
			other := &otherFlag{name: name, reason: group.reason, isSwitch: slices.Contains(switches, name)}
			e.other = append(e.other, other)
			flag := fs.VarPF(other, name, "", "")
			flag.Hidden = true
			if other.isSwitch {
				flag.NoOptDefVal = "true"
			}
		}
	}
	return e
}

// apply rejects the flags that serve cannot honor, and sets those that are still
// unset from etcd's ETCD_* variables. Other variables may be meant for an etcd
// on the same machine, so they cause only the warnings that apply returns.
func (e *etcdFlags) apply() (warnings []string, err error) {
	for _, other := range e.other {
		if other.reason == "" {
			continue
		}
		if other.set {
			return nil, cli.Usagef("--%s %s", other.name, other.reason)
		}
		if variable, value := etcdVariable(other.name); value != "" {
			warnings = append(warnings, fmt.Sprintf("ignoring %s, which %s", variable, other.reason))
		}
	}
	for _, name := range e.shared {
		if variable, value := etcdVariable(name); value != "" && !e.fs.Changed(name) && e.fs.Set(name, value) != nil {
			return nil, cli.Usagef("%s is not a valid value for --%s", variable, name)
		}
	}
	return warnings, nil
}

// etcdVariable returns etcd's environment variable for a flag, and its value.
func etcdVariable(flag string) (name, value string) {
	if name = flags.FlagToEnv("ETCD", flag); os.Getenv(name) == "" {
		name = flags.FlagToEnv("ETCD_EXPERIMENTAL", flag)
	}
	return name, os.Getenv(name)
}
