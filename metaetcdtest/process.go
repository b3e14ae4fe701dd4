package metaetcdtest

import (
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"net/url"
	"os"
	"os/exec"
	"strconv"
	"strings"
	"syscall"
	"time"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/server/v3/embed"
	"go.uber.org/zap"

	"github.com/metaetcd/metaetcd/internal/testutil/port"
)

const (
	// stopTimeout is how long a server may take to shut down before it is
	// killed. Acknowledged writes survive the kill.
	stopTimeout = 10 * time.Second
	// pollInterval is how often a starting server is checked for readiness.
	pollInterval = 50 * time.Millisecond
)

// process is an etcd server of any version in a separate process. It uses only
// the settings that every version has a flag for.
type process struct {
	cmd          *exec.Cmd
	client, peer string
	serves       chan struct{}
	failed       chan error    // buffers the exit error
	gone         chan struct{} // closed when the process has ended
	stopping     chan struct{} // closed to stop waitReady
	cli          *clientv3.Client
}

func startProcess(binary string, cfg *embed.Config, clientTLS *tls.Config) (instance, error) {
	client, err := port.FreeAddress()
	if err != nil {
		return nil, err
	}
	peer, err := port.FreeAddress()
	if err != nil {
		return nil, err
	}
	cli, err := clientv3.New(clientv3.Config{Endpoints: []string{client}, TLS: clientTLS, Logger: zap.NewNop()})
	if err != nil {
		return nil, err
	}
	p := &process{
		cmd:      exec.Command(binary, flags(cfg, client, peer)...),
		client:   client,
		peer:     peer,
		cli:      cli,
		serves:   make(chan struct{}),
		failed:   make(chan error, 1),
		gone:     make(chan struct{}),
		stopping: make(chan struct{}),
	}
	p.cmd.SysProcAttr = endWithParent()
	p.cmd.Env = append(p.cmd.Environ(), serveEnv+"=1")
	var last tail
	p.cmd.Stderr = &last
	if err := p.cmd.Start(); err != nil {
		return nil, errors.Join(err, cli.Close())
	}
	go func() {
		err := p.cmd.Wait()
		err = fmt.Errorf("%s: %w\n%s", binary, err, last)
		if p.cmd.ProcessState.ExitCode() > 0 { // p.failed has no reader once the server is ready
			fmt.Fprintf(os.Stderr, "metaetcdtest: %s: %v\n", cfg.Name, err)
		}
		p.failed <- err
		close(p.gone)
	}()
	go p.waitReady()
	return p, nil
}

// tail keeps the end of what is written to it.
type tail []byte

const tailBytes = 4096

func (t *tail) Write(p []byte) (int, error) {
	*t = append(*t, p...)
	*t = (*t)[max(0, len(*t)-tailBytes):]
	return len(p), nil
}

func flags(cfg *embed.Config, client, peer string) []string {
	args := []string{
		"--name=" + cfg.Name,
		"--data-dir=" + cfg.Dir,
		"--listen-client-urls=" + cfg.ListenClientUrls[0].Scheme + "://" + client,
		"--listen-peer-urls=http://" + peer,
		"--advertise-client-urls=" + join(cfg.AdvertiseClientUrls),
		"--initial-advertise-peer-urls=" + join(cfg.AdvertisePeerUrls),
		"--initial-cluster=" + cfg.InitialCluster,
		"--initial-cluster-state=" + cfg.ClusterState,
		"--initial-cluster-token=" + cfg.InitialClusterToken,
		"--enable-grpc-gateway=" + strconv.FormatBool(cfg.EnableGRPCGateway),
		"--unsafe-no-fsync=" + strconv.FormatBool(cfg.UnsafeNoFsync),
		"--quota-backend-bytes=" + strconv.FormatInt(cfg.QuotaBackendBytes, 10),
		"--heartbeat-interval=" + strconv.FormatUint(uint64(cfg.TickMs), 10),
		"--election-timeout=" + strconv.FormatUint(uint64(cfg.ElectionMs), 10),
		"--max-txn-ops=" + strconv.FormatUint(uint64(cfg.MaxTxnOps), 10),
		"--max-request-bytes=" + strconv.FormatUint(uint64(cfg.MaxRequestBytes), 10),
		"--snapshot-count=" + strconv.FormatUint(cfg.SnapshotCount, 10),
		"--bcrypt-cost=" + strconv.FormatUint(uint64(cfg.BcryptCost), 10),
		"--log-level=error",
	}
	if files := cfg.ClientTLSInfo; files.ClientCertAuth {
		args = append(
			args, "--client-cert-auth", "--trusted-ca-file="+files.TrustedCAFile, "--cert-file="+files.CertFile,
			"--key-file="+files.KeyFile,
		)
	}
	if cfg.AutoCompactionRetention != "" {
		args = append(args, "--auto-compaction-mode="+cfg.AutoCompactionMode,
			"--auto-compaction-retention="+cfg.AutoCompactionRetention)
	}
	if cfg.EnableDistributedTracing {
		args = append(
			args, "--enable-distributed-tracing", "--distributed-tracing-address="+cfg.DistributedTracingAddress,
			"--distributed-tracing-service-name="+cfg.DistributedTracingServiceName,
			"--distributed-tracing-sampling-rate="+strconv.Itoa(cfg.DistributedTracingSamplingRatePerMillion),
		)
	}
	return args
}

func join(urls []url.URL) string {
	var list []string
	for _, u := range urls {
		list = append(list, u.String())
	}
	return strings.Join(list, ",")
}

// waitReady polls until the server serves a linearizable read, or rejects it
// for lack of credentials. The server then has a leader and has applied its
// log.
func (p *process) waitReady() {
	ctx, cancel := context.WithCancel(context.Background())
	defer cancel()
	go func() {
		defer cancel()
		select {
		case <-p.gone:
		case <-p.stopping:
		case <-ctx.Done():
		}
	}()
	tick := time.NewTicker(pollInterval)
	defer tick.Stop()
	for ctx.Err() == nil {
		p.cli.ActiveConnection().ResetConnectBackoff()
		_, err := p.cli.Get(ctx, "\x00", clientv3.WithCountOnly())
		if err == nil || errors.Is(err, rpctypes.ErrUserEmpty) || isLearner(err) {
			close(p.serves)
			return
		}
		select {
		case <-ctx.Done():
		case <-tick.C:
		}
	}
}

func (p *process) addrs() (client, peer string) { return p.client, p.peer }
func (p *process) ready() <-chan struct{}       { return p.serves }
func (p *process) ended() <-chan error          { return p.failed }

func (p *process) leads() bool {
	ctx, cancel := context.WithTimeout(context.Background(), stopTimeout)
	defer cancel()
	status, err := p.cli.Status(ctx, p.client)
	return err == nil && status.Leader == status.Header.MemberId
}

func (p *process) stop() {
	_ = thaw(p.cmd.Process)
	_ = p.cmd.Process.Signal(syscall.SIGTERM)
	timer := time.AfterFunc(stopTimeout, func() { _ = p.cmd.Process.Kill() })
	defer timer.Stop()
	p.await()
}

func (p *process) halt() { p.kill() }

// kill crashes the process.
func (p *process) kill() {
	_ = p.cmd.Process.Kill()
	p.await()
}

// await waits for the process to exit and releases its resources.
func (p *process) await() {
	close(p.stopping)
	<-p.gone
	_ = p.cli.Close()
}
