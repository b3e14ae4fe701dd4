package main

import (
	"context"
	"fmt"
	"io"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strconv"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"k8s.io/client-go/kubernetes"
	"k8s.io/client-go/rest"
	"k8s.io/client-go/util/keyutil"

	"github.com/metaetcd/metaetcd/metaetcdtest"
)

const (
	// asProgram is the environment variable that makes the test binary run main.
	asProgram = "METAETCD_KUBE_APISERVER"

	token       = "test-token"
	waitTimeout = 2 * time.Minute
	pause       = 100 * time.Millisecond
)

func TestMain(m *testing.M) {
	if os.Getenv(asProgram) != "" {
		go func() { // exit with the parent
			_, _ = io.Copy(io.Discard, os.Stdin)
			os.Exit(1)
		}()
		main()
	}
	os.Exit(m.Run())
}

func writeFile(t *testing.T, text string) string {
	t.Helper()
	path := filepath.Join(t.TempDir(), "file")
	require.NoError(t, os.WriteFile(path, []byte(text), 0o600))
	return path
}

// configFlag returns the flag that leads to a meta cluster.
func configFlag(t *testing.T, cluster *metaetcdtest.Cluster) string {
	t.Helper()
	var text strings.Builder
	fmt.Fprintf(&text, "coordinator: {endpoints: [\"http://%s\"]}\nmembers:\n", cluster.Coordinator.Endpoint())
	for _, m := range cluster.Members {
		fmt.Fprintf(&text, "- {name: %s, endpoints: [\"http://%s\"]}\n", m.Name(), m.Endpoint())
	}
	return "--metaetcd-config=" + writeFile(t, text.String())
}

// program is a running kube-apiserver.
type program struct {
	*kubernetes.Clientset
	cmd     *exec.Cmd
	logFile string
	exited  chan struct{}
}

// launch starts a server on loopback.
func launch(t *testing.T, args ...string) *program {
	t.Helper()
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	require.NoError(t, err)
	address := listener.Addr().(*net.TCPAddr)
	require.NoError(t, listener.Close())
	keyPEM, err := keyutil.MakeEllipticPrivateKeyPEM()
	require.NoError(t, err)
	key := writeFile(t, string(keyPEM))

	p := &program{logFile: writeFile(t, ""), exited: make(chan struct{})}
	p.cmd = exec.Command(os.Args[0], append(args,
		"--bind-address=127.0.0.1", "--advertise-address=127.0.0.1", "--endpoint-reconciler-type=none", "--secure-port="+strconv.Itoa(address.Port),
		"--cert-dir="+t.TempDir(), "--token-auth-file="+writeFile(t, token+",admin,admin,system:masters\n"), "--authorization-mode=RBAC",
		"--service-account-issuer=test", "--service-account-key-file="+key, "--service-account-signing-key-file="+key,
		"--service-cluster-ip-range=10.0.0.0/24",
	)...)
	log, err := os.Create(p.logFile)
	require.NoError(t, err)
	p.cmd.Env, p.cmd.Stdout, p.cmd.Stderr = append(os.Environ(), asProgram+"=1"), log, log
	_, err = p.cmd.StdinPipe()
	require.NoError(t, err)
	require.NoError(t, p.cmd.Start())
	go func() {
		_, _ = p.cmd.Wait(), log.Close()
		close(p.exited)
	}()
	t.Cleanup(func() {
		_ = p.cmd.Process.Kill()
		<-p.exited
		if text := p.log(); t.Failed() {
			t.Logf("the log ends with:\n%s", text[max(0, len(text)-4000):])
		}
	})
	p.Clientset, err = kubernetes.NewForConfig(&rest.Config{
		Host: "https://" + address.String(), BearerToken: token, Insecure: true, QPS: -1,
	})
	require.NoError(t, err)
	return p
}

func (p *program) log() string {
	text, _ := os.ReadFile(p.logFile)
	return string(text)
}

func (p *program) get(path string) (string, error) {
	ctx, cancel := context.WithTimeout(context.Background(), waitTimeout)
	defer cancel()
	body, err := p.RESTClient().Get().AbsPath(path).DoRaw(ctx)
	return string(body), err
}

// await waits until a request for path succeeds.
func (p *program) await(t *testing.T, path string) {
	t.Helper()
	require.EventuallyWithT(t, func(t *assert.CollectT) {
		body, err := p.get(path)
		assert.NoError(t, err, body)
	}, waitTimeout, pause, path)
}

// metric returns the value of a series.
func (p *program) metric(t *testing.T, series string) string {
	t.Helper()
	metrics, err := p.get("/metrics")
	require.NoError(t, err)
	match := regexp.MustCompile(`(?m)^` + regexp.QuoteMeta(series) + ` (.*)$`).FindStringSubmatch(metrics)
	require.NotNil(t, match, series)
	return match[1]
}

// exitCode waits for the process to exit.
func (p *program) exitCode(t *testing.T) int {
	t.Helper()
	select {
	case <-p.exited:
	case <-time.After(waitTimeout):
		require.FailNow(t, "the server does not exit")
	}
	return p.cmd.ProcessState.ExitCode()
}

// stop ends the server in an orderly way.
func (p *program) stop(t *testing.T) {
	t.Helper()
	require.NoError(t, p.cmd.Process.Signal(syscall.SIGTERM))
	require.Zero(t, p.exitCode(t))
}
