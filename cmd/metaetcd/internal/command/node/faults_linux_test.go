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

	"github.com/metaetcd/metaetcd/cmd/metaetcd/internal/command/node/datadir"
	"github.com/metaetcd/metaetcd/cmd/metaetcd/internal/command/node/nodetest"
	"github.com/metaetcd/metaetcd/cmd/metaetcd/internal/command/node/rules"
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
	at := func() rules.Address { return rules.Address{Host: "127.0.0.1", Client: url(), Peer: url()} }
	c := &cluster{name: "ash", servers: []rules.Address{at(), at()}, probeTimeout: probeTimeout}
	require.NoError(t, c.connect(t.Context(), "", ""))
	t.Cleanup(c.close)
	n := &node{site: &site{host: "127.0.0.1", listenIP: "127.0.0.1", dir: t.TempDir()}, metrics: newMetrics()}
	require.NoError(t, errors.Join(os.Chmod(filepath.Dir(n.dir), 0o755), os.Chmod(n.dir, 0o755)))
	if os.Geteuid() == 0 {
		require.NoError(t, os.Chown(n.dir, serviceUser, serviceUser))
	}
	s := &server{cluster: c, node: n, disk: n.diskOf(c), etcd: n.newChild("ash", zap.NewNop()), backoff: n.metrics.newActionBackoff("ash")}
	s.published.Store(&health{})
	n.local = []*server{s}
	t.Cleanup(s.closePlaceholder)
	return s
}

func TestNodeCanReadAnOrderWhateverTheUmask(t *testing.T) {
	s := idleServer(t)
	defer syscall.Umask(syscall.Umask(0o077))
	require.NoError(t, s.makeOwnDir())
	nodetest.WriteFile(t, s.disk.OwnFile(".force"), "an order that the node could not read")
	require.NoError(t, s.disk.Order(x1))
	asService(func() {
		order, err := s.disk.Ordered()
		require.NoError(t, err)
		require.Equal(t, datadir.Identity(x1), order)
		require.NoError(t, s.disk.DropOrder())
	})
}

func TestUnreadableOrderIsReported(t *testing.T) {
	s := idleServer(t)
	require.NoError(t, os.MkdirAll(s.disk.OwnFile(".force"), 0o700))
	require.True(t, s.step(t.Context()).Stuck)
	require.Contains(t, readyzOf(s.node), "cannot read the order")

	now := nodetest.Seen(x1, whole)
	now.Etcd.Started = true
	now.Faults.Order = fs.ErrPermission
	require.Equal(t, rules.Run, rules.Decide(now).Action, "a healthy server keeps running")
}

func TestDiskWithTheWrongOwnerIsReported(t *testing.T) {
	defer syscall.Umask(syscall.Umask(0o022))
	s := idleServer(t)
	require.NoError(t, os.MkdirAll(filepath.Join(s.disk.Home(), "lost+found"), 0o755))
	require.NoError(t, os.Chmod(s.disk.Home(), 0o555))
	asService(func() { assert.True(t, s.step(t.Context()).Stuck) })
	assert.Contains(t, readyzOf(s.node), "may not write to "+s.disk.Home())
	require.NoError(t, os.Chmod(s.disk.Home(), 0o777))
	asService(func() { require.False(t, s.step(t.Context()).Stuck) })
}

func TestUnusableCertificateEndsReadiness(t *testing.T) {
	s := idleServer(t)
	require.False(t, s.step(t.Context()).Stuck)
	missing := filepath.Join(s.dir, "clusters.pem")
	s.Endpoints = []string{"https://" + s.host}
	s.Credentials = configfile.Credentials{CACert: missing, Cert: missing, Key: missing}
	observed, err := s.observe(t.Context())
	require.NoError(t, err)

	now := nodetest.Seen(x1, whole)
	now.Etcd.Started = true
	now.Faults = observed.Faults
	s.servers[0] = now.Me()
	s.publish(now, rules.Decide(now))
	require.True(t, s.health().ready, "it still votes")
	require.True(t, s.health().stuck)
	require.Contains(t, readyzOf(s.node), "[-]ash failed: new TLS connections fail (open "+missing)

	now.Faults.KeyPair = nil // only the trust file is unreadable, which etcd has loaded already
	s.publish(now, rules.Decide(now))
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
		s.publish(now, rules.Decide(now))
		require.Equal(t, refuses, s.health().refuses, host)
	}
}

func TestForgetNamesTheStepThatTimesOut(t *testing.T) {
	s := idleServer(t)
	expired, cancel := context.WithDeadline(t.Context(), time.Now())
	defer cancel()
	err := s.removeMember(expired, rules.Answers{{Address: s.servers[1]}}, 1)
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
