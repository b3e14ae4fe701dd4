package main

import (
	"bufio"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"syscall"

	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/metaetcd/metaetcd/tests/internal/rig"
	"github.com/metaetcd/metaetcd/tests/internal/upstream"
)

// setup is one of the compared configurations.
type setup struct {
	name string
	kv   clientv3.KV
}

// open starts all servers and returns the setups in the order plain etcd,
// library, `metaetcd serve`. The caller must call stop even after an error.
func (o *options) open(ctx context.Context) (setups []setup, stop func() error, err error) {
	var ends []func() error
	stop = func() error {
		var errs []error
		for _, end := range slices.Backward(ends) {
			errs = append(errs, end())
		}
		return errors.Join(errs...)
	}
	start := func(cluster *rig.Cluster, err error) (*rig.Cluster, error) {
		if err == nil {
			ends = append(ends, cluster.Stop)
		}
		return cluster, err
	}
	for _, name := range []string{"plain etcd", "library"} {
		run := o.layout.Plain
		if name == "library" {
			run = func() (*rig.Cluster, error) { return o.layout.Meta(o.members) }
		}
		cluster, err := start(run())
		if err != nil {
			return nil, stop, err
		}
		side, err := cluster.Open(ctx)
		if err != nil {
			return nil, stop, err
		}
		ends = append(ends, side.Close)
		setups = append(setups, setup{name, side.KV})
	}
	behind, err := start(o.layout.Meta(o.members))
	if err != nil {
		return nil, stop, err
	}
	url, end, err := serve(ctx, behind.Target)
	if err != nil {
		return nil, stop, err
	}
	ends = append(ends, end)
	cli, err := rig.Dial(ctx, url)
	if err != nil {
		return nil, stop, err
	}
	ends = append(ends, cli.Close)
	return append(setups, setup{"metaetcd serve", cli}), stop, nil
}

// serve builds the metaetcd command, starts it in front of a meta cluster and
// waits until it is serving.
func serve(ctx context.Context, behind rig.Target) (url string, stop func() error, err error) {
	dir, err := os.MkdirTemp("", "metaetcd-serve-")
	if err != nil {
		return "", nil, err
	}
	defer func() {
		if err != nil {
			err = errors.Join(err, os.RemoveAll(dir))
		}
	}()
	binary := filepath.Join(dir, "metaetcd")
	if _, err := upstream.Go(ctx, "", nil, "build", "-o", binary, "github.com/metaetcd/metaetcd/cmd/metaetcd"); err != nil {
		return "", nil, err
	}
	args := []string{"serve", "--listen-client-urls=http://127.0.0.1:0", "--coordinator=http://" + behind.Coordinator}
	for _, m := range behind.Members {
		args = append(args, "--member="+m.Name+"=http://"+m.Endpoint)
	}
	cmd := exec.CommandContext(ctx, binary, args...)
	logs, err := cmd.StderrPipe()
	if err != nil {
		return "", nil, err
	}
	if err := cmd.Start(); err != nil {
		return "", nil, err
	}
	lines := bufio.NewScanner(logs)
	for lines.Scan() {
		var line struct {
			Msg  string
			URLs []string
		}
		if json.Unmarshal(lines.Bytes(), &line) == nil && line.Msg == "serving" {
			read := make(chan struct{})
			go func() {
				defer close(read)
				for lines.Scan() {
				}
			}()
			return line.URLs[0], func() error {
				stopped := cmd.Process.Signal(syscall.SIGTERM)
				<-read
				return errors.Join(stopped, cmd.Wait(), os.RemoveAll(dir))
			}, nil
		}
	}
	return "", nil, fmt.Errorf("metaetcd serve ended: %w: %s", cmd.Wait(), lines.Text())
}
