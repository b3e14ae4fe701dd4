package main

import (
	"bufio"
	"fmt"
	"io"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	clientv3 "go.etcd.io/etcd/client/v3"
	apierrors "k8s.io/apimachinery/pkg/api/errors"
	"k8s.io/client-go/dynamic"
	"k8s.io/client-go/rest"
	"k8s.io/client-go/tools/clientcmd"

	"github.com/metaetcd/metaetcd/internal/testutil/tier"
	"github.com/metaetcd/metaetcd/metaetcdtest"
)

// asProgram is the environment variable that makes the test binary run main.
const asProgram = "METAETCD_APISERVER"

func TestMain(m *testing.M) {
	if os.Getenv(asProgram) != "" {
		go func() { // exit with the parent
			_, _ = io.Copy(io.Discard, os.Stdin)
			os.Exit(1)
		}()
		main()
		os.Exit(0)
	}
	os.Exit(m.Run())
}

// program is a running apiserver.
type program struct {
	*exec.Cmd
	lines  *bufio.Scanner
	stderr strings.Builder
}

// launch starts the program with TMPDIR set to temporary.
func launch(t *testing.T, temporary string, args ...string) *program {
	t.Helper()
	p := &program{Cmd: exec.Command(os.Args[0], args...)}
	p.Env = append(os.Environ(), asProgram+"=1", "TMPDIR="+temporary)
	p.Stderr = &p.stderr
	_, err := p.StdinPipe()
	require.NoError(t, err)
	out, err := p.StdoutPipe()
	require.NoError(t, err)
	p.lines = bufio.NewScanner(out)
	require.NoError(t, p.Start())
	t.Cleanup(func() {
		_ = p.Process.Kill()
		_ = p.Wait()
	})
	return p
}

// serves waits until the program prints its address and is ready, and returns
// the configuration from its kubeconfig.
func (p *program) serves(t *testing.T, kubeconfig string) *rest.Config {
	t.Helper()
	require.True(t, p.lines.Scan(), "no output")
	config, err := clientcmd.BuildConfigFromFlags("", kubeconfig)
	require.NoError(t, err)
	require.Equal(t, fmt.Sprintf("serving at %s; kubectl --kubeconfig %s get crds", config.Host, kubeconfig), p.lines.Text())
	info, err := os.Stat(kubeconfig)
	require.NoError(t, err)
	require.Zero(t, info.Mode().Perm()&0o077, "others can read the credentials")
	require.Eventually(t, func() bool { return get(config, "/readyz") == nil }, waitTimeout, pause, "not ready")
	return config
}

// stops interrupts the program and checks that it exits cleanly.
func (p *program) stops(t *testing.T) {
	t.Helper()
	require.NoError(t, p.Process.Signal(os.Interrupt))
	done := make(chan error, 1)
	go func() { done <- p.Wait() }()
	select {
	case err := <-done:
		require.NoError(t, err, p.stderr.String())
	case <-time.After(waitTimeout):
		require.FailNow(t, "it does not end")
	}
}

// TestProgram runs the program as "go run ." does, and uses the kubeconfig that
// it prints.
func TestProgram(t *testing.T) {
	tier.Set(t, tier.CI)
	temporary := t.TempDir()
	p := launch(t, temporary, "-listen", "127.0.0.1:0", "-members", "2")
	kubeconfig := filepath.Join(temporary, "metaetcd.kubeconfig")
	config := p.serves(t, kubeconfig)
	define(t, config)
	cli, err := dynamic.NewForConfig(config)
	require.NoError(t, err)
	require.NoError(t, create(t.Context(), cli, widget(0)))
	require.Len(t, listAll(t, cli), 1)
	stranger := rest.CopyConfig(config)
	stranger.BearerToken = "guessed"
	require.True(t, apierrors.IsUnauthorized(get(stranger, "/readyz")))
	p.stops(t)
	require.Error(t, get(config, "/readyz"))
	left, err := os.ReadDir(temporary)
	require.NoError(t, err)
	require.Len(t, left, 1, "the file with the credentials, and nothing else, stays")
}

func TestProgramReadsTheFile(t *testing.T) {
	tier.Set(t, tier.CI)
	cluster := metaetcdtest.New(t, 2, metaetcdtest.WithUnsafeNoFsync(), metaetcdtest.WithSecurity())
	temporary := t.TempDir()
	p := launch(t, temporary, "-listen", "127.0.0.1:0", "-config", cluster.ConfigFile(t))
	define(t, p.serves(t, filepath.Join(temporary, "metaetcd.kubeconfig")))
	p.stops(t)
	stored, err := cluster.Client(t).Get(t.Context(), etcdPrefix, clientv3.WithPrefix(), clientv3.WithCountOnly())
	require.NoError(t, err)
	require.EqualValues(t, 1, stored.Count, "the definition")
}

// Data in -data-dir survives a restart, and -kubeconfig gets new credentials.
func TestProgramKeepsItsData(t *testing.T) {
	tier.Set(t, tier.CI)
	data, kubeconfig := t.TempDir(), filepath.Join(t.TempDir(), "own.kubeconfig")
	args := []string{"-listen", "127.0.0.1:0", "-data-dir", data, "-kubeconfig", kubeconfig}
	var before map[string]string
	var token string
	for run := range 2 {
		p := launch(t, t.TempDir(), args...)
		config := p.serves(t, kubeconfig)
		cli, err := dynamic.NewForConfig(config)
		require.NoError(t, err)
		if run == 0 {
			define(t, config)
			require.NoError(t, create(t.Context(), cli, widget(0)))
			before, token = listAll(t, cli), config.BearerToken
		} else {
			require.NotEqual(t, token, config.BearerToken)
			awaitWidgets(t, cli)
			require.Equal(t, before, listAll(t, cli))
		}
		p.stops(t)
	}
}

func TestProgramRejectsBadFlags(t *testing.T) {
	tier.Set(t, tier.CI)
	for name, tt := range map[string]struct {
		args []string
		want string
	}{
		"a stray argument":        {[]string{"serve"}, "unknown argument"},
		"an empty file":           {[]string{"-listen", "127.0.0.1:0", "-config", os.DevNull}, "no coordinator"},
		"to be reached by others": {[]string{"-listen", "0.0.0.0:0", "-config", os.DevNull}, "loopback"},
	} {
		t.Run(name, func(t *testing.T) {
			args := append([]string{"-kubeconfig", filepath.Join(t.TempDir(), "kubeconfig")}, tt.args...)
			require.ErrorContains(t, run(t.Context(), args), tt.want)
			require.NoFileExists(t, args[1])
		})
	}
}
