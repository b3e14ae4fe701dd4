package node

import (
	"bytes"
	"context"
	"crypto/sha256"
	"errors"
	"fmt"
	"net"
	"net/http"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"sync"
	"time"

	"go.uber.org/zap"

	"github.com/metaetcd/metaetcd/cmd/metaetcd/internal/cli"
	"github.com/metaetcd/metaetcd/cmd/metaetcd/internal/command/node/child"
	"github.com/metaetcd/metaetcd/internal/syncutil"
)

// This file tries the file's etcd-flags on a throwaway server. etcd checks many flags
// only as it starts, and some only when a connection arrives.

// trialsTimeout is for all trials together. /livez opens only after them, and the
// shipped probes end a node that has not answered for 80 s.
const trialsTimeout = 30 * time.Second

// tryEtcdFlags fails if a server works without the file's flags, but not with them.
// A host on which no throwaway server works must still start its real ones.
func (n *node) tryEtcdFlags(ctx context.Context, lg *zap.Logger) error {
	trying, cancel := context.WithTimeout(ctx, trialsTimeout)
	defer cancel()
	tried := map[string]bool{}
	for _, s := range n.local {
		own, err := ownSettings(n.file, s.cluster)
		if err != nil {
			return err
		}
		all := strings.Join(s.settings, "\n")
		if slices.Equal(own, s.settings) || tried[all] {
			continue
		}
		tried[all] = true
		if s.trial(trying, n.trialDir(), s.settings) == nil {
			continue
		}
		without := s.trial(trying, n.trialDir(), own)
		// The first failure may have been chance, such as a port that another program took.
		with := s.trial(trying, n.trialDir(), s.settings)
		switch {
		case with == nil:
		case ctx.Err() != nil:
			return nil
		case trying.Err() != nil:
			lg.Warn("could not try etcd-flags, because the throwaway etcd did not answer in time",
				zap.String("etcd", s.name), zap.Duration("timeout", trialsTimeout))
		case without != nil:
			lg.Warn("could not try etcd-flags, because no etcd starts in the temporary directory",
				zap.String("etcd", s.name), zap.Error(without))
		default:
			return cli.Usagef("%s: etcd does not work with the file's etcd-flags: %w", s.name, with)
		}
	}
	return nil
}

// trialDir is the same at each start, so that a trial removes what a killed node has left.
func (n *node) trialDir() string {
	sum := sha256.Sum256([]byte(n.host + " " + n.dir))
	return filepath.Join(os.TempDir(), fmt.Sprintf("metaetcd-trial-%x", sum[:8]))
}

// trial starts an etcd with some settings, and calls it as a peer and as a client.
// The trial etcd is alone in dir, and on ports of loopback that no other server
// knows.
func (s *server) trial(ctx context.Context, dir string, settings []string) error {
	if err := os.RemoveAll(dir); err != nil {
		return err
	}
	if err := os.Mkdir(dir, 0o700); err != nil {
		return err
	}
	defer func() { _ = os.RemoveAll(dir) }()
	addresses, err := freeAddresses(2)
	if err != nil {
		return err
	}
	scheme, _, _ := strings.Cut(s.address().Client, "://")
	peer, client := scheme+"://"+addresses[0], scheme+"://"+addresses[1]
	argv := slices.Concat(s.program, settings, []string{
		"--name=trial", "--data-dir=" + dir, "--unsafe-no-fsync",
		"--listen-client-urls=" + client, "--advertise-client-urls=" + client,
		"--listen-peer-urls=" + peer, "--initial-advertise-peer-urls=" + peer, "--initial-cluster=trial=" + peer,
		"--peer-skip-client-san-verification", // the certificate need not name loopback
	})

	ctx, stop := context.WithCancel(ctx)
	defer stop()
	var output bytes.Buffer
	etcd := child.ThrowawayEtcd(ctx, argv)
	etcd.Stdout, etcd.Stderr = &output, &output
	if err := etcd.Start(); err != nil {
		return err
	}
	var exit error
	var running sync.WaitGroup
	running.Go(func() {
		exit = etcd.Wait()
		stop()
	})
	if err = s.callTrial(ctx, addresses[0]); err == nil {
		err = s.callTrial(ctx, addresses[1])
	}
	stop()
	running.Wait()
	switch reason := lastError(output.Bytes()); {
	case err == nil:
		return nil
	case reason != "":
		return errors.New(reason)
	case etcd.ProcessState.Exited():
		return fmt.Errorf("it ended, and did not say why on its standard error: %w", exit)
	default:
		return err
	}
}

// freeAddresses returns some addresses on loopback that nothing listens on.
func freeAddresses(n int) (addresses []string, err error) {
	for range n {
		listener, err := net.Listen("tcp", "127.0.0.1:0")
		if err != nil {
			return nil, err
		}
		defer func() { _ = listener.Close() }()
		addresses = append(addresses, listener.Addr().String())
	}
	return addresses, nil
}

// callTrial waits until a trial's etcd listens on an address, and asks for its version.
// It expects the certificate of the real server.
func (s *server) callTrial(ctx context.Context, address string) error {
	config, err := s.tlsInfo().ClientConfig()
	if err != nil {
		return err
	}
	client := &http.Client{Transport: &http.Transport{
		TLSClientConfig: config, DisableKeepAlives: true,
		DialContext: func(context.Context, string, string) (net.Conn, error) {
			for {
				conn, err := new(net.Dialer).DialContext(ctx, "tcp", address)
				if err == nil || syncutil.Pause(ctx, 20*time.Millisecond) != nil {
					return conn, err
				}
			}
		},
	}}
	resp, err := get(ctx, client, s.address().Client+"/version")
	if err != nil {
		return fmt.Errorf("it refuses its own certificate, or does not answer: %w", errors.Unwrap(err))
	}
	return resp.Body.Close()
}

// errorField matches an error in either of etcd's log formats, or a panic.
var errorField = regexp.MustCompile(`(?m)"error": ?("(?:[^"\\]|\\.)*")|^panic: (.*)`)

// lastError returns the last error that etcd's output names, or "".
func lastError(output []byte) string {
	all := errorField.FindAllSubmatch(output, -1)
	if len(all) == 0 {
		return ""
	}
	last := all[len(all)-1]
	if text, err := strconv.Unquote(string(last[1])); err == nil {
		return text
	}
	return string(last[2])
}
