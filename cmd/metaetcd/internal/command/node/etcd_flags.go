package node

import (
	"fmt"
	"net"
	"regexp"
	"slices"
	"strconv"
	"strings"

	"github.com/metaetcd/metaetcd/cmd/metaetcd/internal/command/node/rules"
	"github.com/metaetcd/metaetcd/internal/cluster/configfile"
)

// This file makes etcd's command line.

const (
	memberQuota = int64(8 << 30)
	// userRequestBytes is the default of serve's --max-request-bytes, and
	// requestOverhead what a member allows beyond it, for headers and guards.
	userRequestBytes = 1536 << 10
	requestOverhead  = 512 << 10
)

// reservedFlag matches the flags of etcd that only the node may set, or nobody.
var reservedFlag = regexp.MustCompile(`^(name|(data|wal)-dir|(listen|advertise)-(client|peer)(-http)?-urls|` +
	`initial-(advertise|cluster).*|discovery.*|force-new-cluster|strict-reconfig-check|config-file|version|` +
	`(peer-)?((client-)?(cert|key)-file|trusted-ca-file|client-cert-auth|auto-tls))$`)

var flagName = regexp.MustCompile(`^[a-z][a-z0-9-]+$`)

// ownSettings returns the flags that the node chooses for all servers of c.
func ownSettings(file *configfile.File, c *cluster) ([]string, error) {
	args := []string{"--log-level=warn", "--enable-grpc-gateway=false"}
	if c.name != rules.CoordinatorName {
		limit := userRequestBytes
		for _, text := range file.ServeValues("max-request-bytes") {
			n, _ := strconv.Atoi(configfile.FlagValue("int", text)) // serve reports a wrong value
			limit = max(limit, n)
		}
		cfg, err := file.Settings()
		if err != nil {
			return nil, err
		}
		args = append(args, fmt.Sprint("--quota-backend-bytes=", memberQuota),
			fmt.Sprint("--max-request-bytes=", limit+max(requestOverhead, limit/10)),
			fmt.Sprint("--max-txn-ops=", max(128, cfg.MemberTxnOps)))
	}
	if c.Secure() {
		for _, side := range []string{"--", "--peer-"} {
			args = append(args, side+"cert-file="+c.Cert, side+"key-file="+c.Key, side+"trusted-ca-file="+c.CACert, side+"client-cert-auth")
		}
		// That check compares the caller's address, which fails with NAT and late DNS.
		args = append(args, "--peer-skip-client-san-verification")
	}
	return args, nil
}

// etcdSettings returns ownSettings, followed by the file's etcd-flags. Later flags
// override earlier ones.
func etcdSettings(file *configfile.File, c *cluster) ([]string, error) {
	args, err := ownSettings(file, c)
	if err != nil {
		return nil, err
	}
	for _, flag := range slices.Concat(file.EtcdFlags, c.EtcdFlags) {
		switch {
		case !flagName.MatchString(flag.Name) || len(flag.Values) == 0:
			return nil, flag.Errorf("etcd-flags: want a flag's name without its dashes, and a value")
		case reservedFlag.MatchString(flag.Name):
			return nil, flag.Errorf("etcd-flags: only the node may set %s", flag.Name)
		case strings.HasPrefix(flag.Name, "auto-compaction-"):
			return nil, flag.Errorf("etcd-flags: etcd would compact history that metaetcd needs; put %s at the top level", flag.Name)
		}
		args = append(args, "--"+flag.Name+"="+configfile.FlagValue("int", strings.Join(flag.Values, ",")))
	}
	return args, nil
}

// metricsURLs returns the URLs of etcd's --listen-metrics-urls, which only etcd-flags set.
func (s *server) metricsURLs() []string {
	return configfile.SplitList(s.setting("listen-metrics-urls"))
}

// setting returns the value of one of the server's settings, or "".
func (s *server) setting(name string) string {
	for _, flag := range slices.Backward(s.settings) {
		if value, ok := strings.CutPrefix(flag, "--"+name+"="); ok {
			return value
		}
	}
	return ""
}

// bindAddress returns the local address for one of the server's URLs.
func (s *server) bindAddress(url string) string {
	return net.JoinHostPort(s.listenIP, url[strings.LastIndex(url, ":")+1:])
}

func (s *server) listenURL(url string) string {
	scheme, _, _ := strings.Cut(url, "://")
	return scheme + "://" + s.bindAddress(url)
}

// etcdCommand returns the command line for running on existing data. Should that
// vanish, etcd fails, and founds nothing. more may override the flags.
func (s *server) etcdCommand(has rules.Data, more ...string) []string {
	me := s.address()
	return slices.Concat(s.program, []string{
		"--name=" + me.Host, "--data-dir=" + has.Dir,
		"--advertise-client-urls=" + me.Client,
		"--listen-peer-urls=" + s.listenURL(me.Peer), "--initial-advertise-peer-urls=" + me.Peer,
		"--initial-cluster=" + me.Host + "=" + me.Peer, "--initial-cluster-state=existing",
	}, s.clientListeners(), s.settings, more)
}
