package node

import (
	"context"
	"errors"
	"io/fs"
	"net"
	"os"
	"path/filepath"
	"runtime"
	"sync"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"go.etcd.io/etcd/client/pkg/v3/transport"
	"go.uber.org/zap"
	"golang.org/x/sys/unix"

	"github.com/metaetcd/metaetcd/internal/cluster/configfile"
	"github.com/metaetcd/metaetcd/internal/testutil/port"
)

const serviceUser = 4242

// asService runs f on a thread whose access to files is that of serviceUser, if
// the test runs as root.
func asService(f func()) {
	runtime.LockOSThread()
	defer runtime.UnlockOSThread()
	_ = unix.Setfsgid(serviceUser)
	_ = unix.Setfsuid(serviceUser)
	defer func() { _ = errors.Join(unix.Setfsuid(os.Geteuid()), unix.Setfsgid(os.Getegid())) }()
	f()
}

// idleServer returns a server without data whose peer does not run, so that it starts no etcd.
func idleServer(t *testing.T) *server {
	url := func() string {
		free, err := port.FreeAddress()
		require.NoError(t, err)
		return "http://" + free
	}
	at := func() address { return address{host: "127.0.0.1", client: url(), peer: url()} }
	c := &cluster{name: "ash", servers: []address{at(), at()}, probeTimeout: probeTimeout}
	require.NoError(t, c.connect(t.Context(), "", ""))
	t.Cleanup(c.close)
	n := &node{site: &site{host: "127.0.0.1", listenIP: "127.0.0.1", dir: t.TempDir()}, metrics: newMetrics()}
	require.NoError(t, errors.Join(os.Chmod(filepath.Dir(n.dir), 0o755), os.Chmod(n.dir, 0o755)))
	if os.Geteuid() == 0 {
		require.NoError(t, os.Chown(n.dir, serviceUser, serviceUser))
	}
	s := &server{cluster: c, node: n, disk: n.diskOf(c), etcd: n.newChild("ash", zap.NewNop()), setback: n.metrics.newSetback("ash")}
	s.published.Store(&health{})
	n.local = []*server{s}
	t.Cleanup(s.closePlaceholder)
	return s
}

func TestNodeCanReadAnOrderWhateverTheUmask(t *testing.T) {
	s := idleServer(t)
	defer syscall.Umask(syscall.Umask(0o077))
	require.NoError(t, s.makeOwnDir())
	writeFile(t, s.disk.own(".force"), "an order that the node could not read")
	require.NoError(t, s.disk.order(x1))
	asService(func() {
		require.Equal(t, x1.identity(), orderOf(t, s.disk))
		require.NoError(t, s.disk.dropOrder())
	})
}

func TestUnreadableOrderIsReported(t *testing.T) {
	s := idleServer(t)
	require.NoError(t, os.MkdirAll(s.disk.own(".force"), 0o700))
	require.True(t, s.step(t.Context()).stuck)
	require.Contains(t, readyzOf(s.node), "cannot read the order")

	now := seen(x1, whole)
	now.etcd.started = true
	now.faults.order = fs.ErrPermission
	require.Equal(t, run, decide(now).action, "a healthy server keeps running")
}

func TestDiskWithTheWrongOwnerIsReported(t *testing.T) {
	defer syscall.Umask(syscall.Umask(0o022))
	s := idleServer(t)
	require.NoError(t, os.MkdirAll(filepath.Join(s.disk.home(), "lost+found"), 0o755))
	require.NoError(t, os.Chmod(s.disk.home(), 0o555))
	asService(func() { assert.True(t, s.step(t.Context()).stuck) })
	assert.Contains(t, readyzOf(s.node), "may not write to "+s.disk.home())
	require.NoError(t, os.Chmod(s.disk.home(), 0o777))
	asService(func() { require.False(t, s.step(t.Context()).stuck) })
}

func TestUnusableCertificateEndsReadiness(t *testing.T) {
	s := idleServer(t)
	require.False(t, s.step(t.Context()).stuck)
	missing := filepath.Join(s.dir, "clusters.pem")
	s.Endpoints = []string{"https://" + s.host}
	s.Credentials = configfile.Credentials{CACert: missing, Cert: missing, Key: missing}
	observed, err := s.observe(t.Context())
	require.NoError(t, err)

	now := seen(x1, whole)
	now.etcd.started = true
	now.faults = observed.faults
	s.servers[0] = now.me()
	s.publish(now, decide(now))
	require.True(t, s.health().ready, "it still votes")
	require.True(t, s.health().stuck)
	require.Contains(t, readyzOf(s.node), "[-]ash failed: new TLS connections fail (open "+missing)

	now.faults.keyPair = nil // only the trust file is unreadable, which etcd has loaded already
	s.publish(now, decide(now))
	require.True(t, s.health().stuck)
	require.Contains(t, readyzOf(s.node), "[+]ash ok")
}

func TestCertificateOfAnotherHostRefusesClients(t *testing.T) {
	s := idleServer(t)
	s.Endpoints = []string{"https://" + s.host}
	for host, refuses := range map[string]bool{s.host: false, "192.0.2.1": true} {
		files, err := transport.SelfCert(zap.NewNop(), t.TempDir(), []string{host + ":0"}, 1)
		require.NoError(t, err)
		s.Credentials = configfile.Credentials{Cert: files.CertFile, Key: files.KeyFile}
		now, err := s.observe(t.Context())
		require.NoError(t, err)
		s.publish(now, decide(now))
		require.Equal(t, refuses, s.health().refuses, host)
	}
}

func TestForgetNamesTheStepThatTimesOut(t *testing.T) {
	s := idleServer(t)
	expired, cancel := context.WithDeadline(t.Context(), time.Now())
	defer cancel()
	err := s.removeMember(expired, answers{{address: s.servers[1]}}, 1)
	require.ErrorContains(t, err, "timed out while removing the server through 127.0.0.1: no response")
}

func TestFirstNodeStartsAlone(t *testing.T) {
	socket := filepath.Join(t.TempDir(), "notify")
	t.Setenv("NOTIFY_SOCKET", socket)
	systemd, err := net.ListenPacket("unixgram", socket)
	require.NoError(t, err)
	defer func() { _ = systemd.Close() }()
	require.NoError(t, systemd.SetDeadline(time.Now().Add(30*time.Second)))
	s := idleServer(t)
	s.lg = zap.NewNop()
	var running sync.WaitGroup
	t.Cleanup(running.Wait)
	running.Go(func() { assert.NoError(t, s.run(t.Context(), s.lg)) })

	message := make([]byte, 100)
	n, _, err := systemd.ReadFrom(message)
	require.NoError(t, err)
	require.Equal(t, "READY=1", string(message[:n]))
	require.False(t, s.health().ready)
}
