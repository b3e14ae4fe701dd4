package node_test

import (
	"cmp"
	"context"
	"flag"
	"fmt"
	"io"
	"math/rand/v2"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/metaetcd/metaetcd/internal/configfile"
)

var (
	allCases = flag.Bool("cases", false, "run every case, each in namespaces of its own; needs unshare, nsenter and ip")
	logs     = flag.String("logs", "", "`directory` that keeps the logs of all processes")
)

const (
	// isolatedEnv is set in the process that isolate starts.
	isolatedEnv = "NODE_TEST_IS_ISOLATED"
	// longWait is how long an expected event may take on a loaded machine.
	longWait = 3 * time.Minute

	probePort, servePort = 12390, 12380
)

var clientPorts = map[string]int{"coordinator": 12400, "ash": 12410, "birch": 12420, "cedar": 12430}

// world is some hosts, and a meta cluster on them.
type world struct {
	*testing.T
	dir, logs string
	subnet    string // the first three numbers of all addresses
	isolated  bool   // each host has a network namespace; otherwise they share loopback
	clusters  []string
	hosts     []*host // those in the file
	made      int     // the number of all hosts
}

// onLoopback returns a world whose hosts are addresses of the loopback interface.
func onLoopback(t *testing.T, hosts int, members ...string) *world {
	return newWorld(t, fmt.Sprintf("127.%d.%d", 1+rand.N(250), rand.N(250)), false, hosts, members)
}

// isolate runs a case in a new process with namespaces of its own. It is root there,
// reaches no network but its own, and its mounts and processes end with it. The world
// has three hosts and two members.
func isolate(t *testing.T, test func(*world)) {
	if !*allCases {
		t.Skip("needs -cases")
	}
	if os.Getenv(isolatedEnv) == "" {
		t.Parallel()
		cmd := exec.CommandContext(t.Context(), "unshare", slices.Concat(
			[]string{"--map-root-user", "--net", "--mount", "--pid", "--mount-proc", "--kill-child"},
			os.Args, []string{"-test.run=^" + t.Name() + "$", "-test.count=1"})...)
		cmd.Env, cmd.Stdout, cmd.Stderr = append(os.Environ(), isolatedEnv+"=1"), t.Output(), t.Output()
		require.NoError(t, cmd.Run())
		return
	}
	require.Equal(t, 1, os.Getpid(), "%s is set outside the namespaces", isolatedEnv)
	script(t, `mount -t tmpfs tmpfs /run
		echo 127.0.0.1 localhost >/run/hosts; mount --bind /run/hosts /etc/hosts
		echo nameserver 127.0.0.1 >/run/resolv.conf; mount --bind /run/resolv.conf /etc/resolv.conf
		ip link add name switch address 02:00:00:00:00:01 type bridge
		ip link set lo up; ip address add 192.0.2.100/24 dev switch; ip link set switch up`)
	test(newWorld(t, "192.0.2", true, 3, []string{"ash", "birch"}))
}

func script(t *testing.T, text string, args ...string) {
	t.Helper()
	out, err := exec.Command("sh", append([]string{"-ec", text, "sh"}, args...)...).CombinedOutput()
	require.NoError(t, err, "%s:\n%s", text, out)
}

func newWorld(t *testing.T, subnet string, isolated bool, hosts int, members []string) *world {
	w := &world{T: t, dir: t.TempDir(), subnet: subnet, isolated: isolated, clusters: append([]string{"coordinator"}, members...)}
	w.logs = filepath.Join(cmp.Or(*logs, w.dir), strings.ReplaceAll(t.Name(), "/", "-"))
	require.NoError(t, os.RemoveAll(w.logs))
	require.NoError(t, os.MkdirAll(w.logs, 0o700))
	for range hosts {
		w.hosts = append(w.hosts, w.newHost())
	}
	w.configure("")
	return w
}

func (w *world) path(elements ...string) string {
	return filepath.Join(w.dir, filepath.Join(elements...))
}

func (w *world) config() string { return w.path("metaetcd.yaml") }

func endpoints(cluster string, hosts ...*host) string {
	var urls []string
	for _, h := range hosts {
		urls = append(urls, fmt.Sprintf("https://%s:%d", h.name, clientPorts[cluster]))
	}
	return strings.Join(urls, ",")
}

// file returns a configuration that has all clusters on the hosts.
func (w *world) file(hosts ...*host) string {
	text := fmt.Sprintf("coordinator: {endpoints: %q}\nmembers:\n", endpoints("coordinator", hosts...))
	for _, name := range w.clusters[1:] {
		text += fmt.Sprintf("  - {name: %s, endpoints: %q}\n", name, endpoints(name, hosts...))
	}
	return text + `slots: 32
cacert: pki/metaetcd/clusters/ca.crt
cert: pki/metaetcd/clusters/tls.crt
key: pki/metaetcd/clusters/tls.key
serve:
  trusted-ca-file: pki/metaetcd/users/ca.crt
  cert-file: pki/metaetcd/users/tls.crt
  key-file: pki/metaetcd/users/tls.key
`
}

// configure writes the file for w.hosts and more, and issues its certificates.
func (w *world) configure(more string) {
	w.write(w.config(), w.file(w.hosts...)+more)
	w.succeed("certificates", "--config", w.config(), "--hosts", w.subnet+".100")
}

func (w *world) write(path, text string) string {
	require.NoError(w, os.WriteFile(path, []byte(text), 0o600))
	return path
}

func command(ctx context.Context, prefix []string, args ...string) *exec.Cmd {
	self, _ := os.Executable()
	argv := slices.Concat(prefix, []string{self}, args)
	cmd := exec.CommandContext(ctx, argv[0], argv[1:]...)
	cmd.Env = append(os.Environ(), commandEnv+"=1", "GOMAXPROCS=1") // a world has a dozen processes
	cmd.SysProcAttr = &syscall.SysProcAttr{Pdeathsig: syscall.SIGKILL}
	return cmd
}

// call runs the command to its end.
func (w *world) call(args ...string) (string, error) {
	ctx, cancel := context.WithTimeout(w.Context(), longWait)
	defer cancel()
	out, err := command(ctx, nil, args...).CombinedOutput()
	return string(out), err
}

func (w *world) succeed(args ...string) string {
	w.Helper()
	out, err := w.call(args...)
	require.NoError(w, err, "%q:\n%s", args, out)
	return out
}

func (w *world) fail(args ...string) string {
	w.Helper()
	out, err := w.call(args...)
	require.Error(w, err, "%q:\n%s", args, out)
	return out
}

// await polls until done reports true.
func (w *world) await(what string, done func() bool) {
	w.Helper()
	for began := time.Now(); !done(); time.Sleep(200 * time.Millisecond) {
		require.Less(w, time.Since(began), longWait, "waiting for %s", what)
	}
}

// process is a running command.
type process struct {
	cmd  *exec.Cmd
	log  string
	from int // where its output begins in log
}

func (w *world) spawn(name string, prefix []string, args ...string) *process {
	p := &process{cmd: command(context.Background(), prefix, args...), log: filepath.Join(w.logs, name+".log")}
	p.from = len(p.output())
	log, err := os.OpenFile(p.log, os.O_CREATE|os.O_APPEND|os.O_WRONLY, 0o600)
	require.NoError(w, err)
	defer func() { _ = log.Close() }()
	p.cmd.Stdout, p.cmd.Stderr = log, log
	require.NoError(w, p.cmd.Start())
	w.Cleanup(func() {
		p.kill()
		if w.Failed() {
			own := regexp.MustCompile(`(?m)^(\{"child"|\w+: 20).*\n`).ReplaceAllString(p.output(), "")
			w.Logf("the log of %s ends with:\n%s", name, own[max(0, len(own)-3000):])
		}
	})
	return p
}

func (p *process) output() string {
	text, _ := os.ReadFile(p.log)
	return string(text[p.from:])
}

func (p *process) terminate() {
	_ = p.cmd.Process.Signal(syscall.SIGTERM)
	_ = p.cmd.Wait()
}

// kill ends the process at once, and waits until its children have followed.
func (p *process) kill() {
	if p.cmd.ProcessState != nil {
		return
	}
	children := p.children()
	_ = p.cmd.Process.Kill()
	_ = p.cmd.Wait()
	for _, pid := range children {
		for {
			stat, err := os.ReadFile(fmt.Sprintf("/proc/%d/stat", pid))
			threads, _ := os.ReadDir(fmt.Sprintf("/proc/%d/task", pid))
			if err != nil || strings.Contains(string(stat), ") Z ") && len(threads) < 2 {
				break
			}
			time.Sleep(10 * time.Millisecond)
		}
	}
}

func (p *process) children() (pids []int) {
	stats, _ := filepath.Glob("/proc/[0-9]*/stat")
	for _, path := range stats {
		stat, _ := os.ReadFile(path)
		if _, rest, _ := strings.Cut(string(stat), ") "); len(rest) > 2 && strings.HasPrefix(rest[2:], fmt.Sprint(p.cmd.Process.Pid, " ")) {
			pid, _ := strconv.Atoi(filepath.Base(filepath.Dir(path)))
			pids = append(pids, pid)
		}
	}
	return pids
}

// host is a machine with a node.
type host struct {
	*world
	*process
	id, ip string
	name   string // in the file
	dir    string
	prefix []string // runs a program on it
}

func (w *world) newHost() *host {
	w.made++
	h := &host{world: w, id: fmt.Sprint("host", w.made), ip: fmt.Sprint(w.subnet, ".", w.made)}
	h.name, h.dir = h.ip, w.path(h.id)
	require.NoError(w, os.Mkdir(h.dir, 0o700))
	if w.isolated {
		h.prefix = []string{"nsenter", "--net=/run/netns/" + h.id}
		script(w.T, `ip netns add $1; ip link add name $1 type veth peer name eth0 netns $1; ip link set $1 master switch up
			nsenter --net=/run/netns/$1 sh -ec "ip link set lo up; ip address add $2/24 dev eth0; ip link set eth0 up"`, h.id, h.ip)
	}
	return h
}

// flags name the host's node.
func (h *host) flags(command ...string) []string {
	return append(command, "--config", h.config(), "--host", h.name, "--data-dir", h.dir)
}

// start connects the host, and starts its node.
func (h *host) start(flags ...string) {
	h.plug("master switch")
	probes := fmt.Sprintf("--listen-metrics-urls=http://%s:%d", h.ip, probePort)
	h.process = h.spawn(h.id, h.prefix, slices.Concat(h.flags("node", probes), flags)...)
}

func (h *host) plug(how string) {
	if h.isolated {
		script(h.T, "ip link set $1 "+how, h.id)
	}
}

func (h *host) unplug() { h.plug("nomaster") }

// stop shuts the node down in order.
func (h *host) stop() {
	h.terminate()
	require.True(h, h.cmd.ProcessState.Success())
}

// crash is a power failure: packets to the host get no answer.
func (h *host) crash() {
	h.unplug()
	h.kill()
}

// wipe deletes the data of some clusters.
func (h *host) wipe(clusters ...string) {
	for _, name := range clusters {
		require.NoError(h, os.RemoveAll(h.takeOut(name)))
	}
}

// takeOut removes a cluster's directory, and returns where it is now.
func (h *host) takeOut(cluster string) string {
	to := h.path(fmt.Sprint("disk-", rand.Int()))
	require.NoError(h, os.Rename(filepath.Join(h.dir, cluster), to))
	return to
}

// putIn replaces a cluster's directory.
func (h *host) putIn(cluster, disk string) {
	require.NoError(h, os.RemoveAll(filepath.Join(h.dir, cluster)))
	require.NoError(h, os.Rename(disk, filepath.Join(h.dir, cluster)))
}

func (h *host) get(route string) (code int, body string) {
	client := http.Client{Timeout: 5 * time.Second, Transport: &http.Transport{DisableKeepAlives: true}}
	resp, err := client.Get(fmt.Sprintf("http://%s:%d%s", h.ip, probePort, route))
	if err != nil {
		return 0, ""
	}
	defer func() { _ = resp.Body.Close() }()
	text, _ := io.ReadAll(resp.Body)
	return resp.StatusCode, string(text)
}

// metric returns the value of a series of the node, or 0.
func (h *host) metric(series string) int {
	_, text := h.get("/metrics")
	_, rest, _ := strings.Cut(text, "\nmetaetcd_node_"+series+" ")
	line, _, _ := strings.Cut(rest, "\n")
	n, _ := strconv.Atoi(line)
	return n
}

func (h *host) gauge(name, cluster string) int {
	return h.metric(fmt.Sprintf("%s{etcd=%q}", name, cluster))
}

func (h *host) actions(action, cluster string) int {
	return h.metric(fmt.Sprintf("actions_total{action=%q,etcd=%q}", action, cluster))
}

// awaitLog waits until the node has logged something since it started.
func (h *host) awaitLog(pattern string) {
	h.Helper()
	h.await(h.id+" to log "+pattern, func() bool { return regexp.MustCompile(pattern).MatchString(h.output()) })
}

// awaitReady waits until the nodes are ready.
func (w *world) awaitReady(hosts ...*host) {
	w.Helper()
	for _, h := range hosts {
		w.await(h.id+" to be ready", func() bool {
			code, _ := h.get("/readyz")
			return code == http.StatusOK
		})
	}
}

// awaitWhole waits until every node sees all servers of all clusters vote.
func (w *world) awaitWhole() {
	w.Helper()
	for _, h := range w.hosts {
		for _, name := range w.clusters {
			w.await(h.id+" to see all voters of "+name, func() bool { return h.gauge("voters", name) == len(w.hosts) })
		}
	}
	w.awaitReady(w.hosts...)
}

func each(hosts []*host, do func(*host)) {
	for _, h := range hosts {
		do(h)
	}
}

func start(h *host) { h.start() }

func (w *world) dial(pki, endpoints string) *clientv3.Client {
	dir := w.path("pki", pki)
	client, err := configfile.Dialer{}.Dial(w.Context(), configfile.Cluster{
		Endpoints:   configfile.SplitList(endpoints),
		Credentials: configfile.Credentials{CACert: dir + "/ca.crt", Cert: dir + "/tls.crt", Key: dir + "/tls.key"},
	})
	require.NoError(w, err)
	w.Cleanup(func() { _ = client.Close() })
	return client
}

// etcd returns a client for the host's server of a cluster.
func (h *host) etcd(cluster string) *clientv3.Client {
	return h.dial("metaetcd/clusters", endpoints(cluster, h))
}

func (h *host) status(cluster string) *clientv3.StatusResponse {
	ctx, cancel := context.WithTimeout(h.Context(), longWait)
	defer cancel()
	client := h.etcd(cluster)
	defer client.Close()
	status, err := client.Status(ctx, endpoints(cluster, h))
	require.NoError(h, err)
	return status
}

// leader returns the host whose server leads a cluster.
func (w *world) leader(cluster string) (leader *host) {
	w.await("a leader", func() bool {
		for _, h := range w.hosts {
			if status := h.status(cluster); status.Leader == status.Header.MemberId {
				leader = h
			}
		}
		return leader != nil
	})
	return leader
}
