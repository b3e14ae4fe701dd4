//go:build unix

package main

import (
	"bufio"
	"context"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"slices"
	"strings"
	"sync"
	"syscall"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/metaetcd/metaetcd/tests/internal/load"
	"github.com/metaetcd/metaetcd/tests/internal/rig"
)

const (
	valueBytes    = 2 << 10
	keysPerTxn    = 100
	fillers       = 32
	shortestTTL   = 3600
	writeInterval = 5 * time.Millisecond
	followTime    = 2 * time.Second // between the import's prompt and the signal
	writtenKey    = "/written"
)

// migrate fills a plain etcd, imports it, and returns the downtime.
func (o *options) migrate(ctx context.Context, megabytes int) (downtime time.Duration, err error) {
	plain, err := o.layout.Plain()
	if err != nil {
		return 0, err
	}
	defer func() { err = errors.Join(err, plain.Stop()) }()
	meta, err := o.layout.Meta(members)
	if err != nil {
		return 0, err
	}
	defer func() { err = errors.Join(err, meta.Stop()) }()
	source, err := plain.Open(ctx)
	if err != nil {
		return 0, err
	}
	defer func() { err = errors.Join(err, source.Close()) }()
	if err := o.fill(ctx, source, megabytes); err != nil {
		return 0, err
	}
	if downtime, err = o.cutOver(ctx, source, plain.Members[0].Endpoint, meta.Target); err != nil {
		return 0, err
	}
	return downtime, check(ctx, source, meta.Target)
}

func (o *options) fill(ctx context.Context, source *rig.Side, megabytes int) error {
	txns := megabytes * 1_000_000 / valueBytes / keysPerTxn
	err := load.Each(ctx, 2*members, txns, func(ctx context.Context, txn int) error {
		puts := make([]clientv3.Op, keysPerTxn)
		for i := range puts {
			puts[i] = clientv3.OpPut(fmt.Sprintf("/jobs/%03d/%08d", i, txn), load.Value(valueBytes))
		}
		_, err := source.Txn(ctx).Then(puts...).Commit()
		return err
	})
	if err != nil {
		return err
	}
	return load.Each(ctx, fillers, o.leases, func(ctx context.Context, i int) error {
		lease, err := source.Grant(ctx, int64(shortestTTL+i))
		if err == nil {
			_, err = source.Put(ctx, fmt.Sprint("/workers/", i), "", clientv3.WithLease(lease.ID))
		}
		return err
	})
}

// startWriting writes to the source until stop is called.
func startWriting(ctx context.Context, source *rig.Side) (stop func() error) {
	stopping, ended := make(chan struct{}), make(chan error, 1)
	go func() {
		for {
			select {
			case <-stopping:
				ended <- nil
				return
			case <-time.After(writeInterval):
			}
			if _, err := source.Put(ctx, writtenKey, load.Value(valueBytes)); err != nil {
				ended <- err
				return
			}
		}
	}()
	return sync.OnceValue(func() error {
		close(stopping)
		return <-ended
	})
}

// cutOver runs the import while the source is written to. It prints the import's lines
// with their times, from the start until the signal, and from the signal afterwards.
func (o *options) cutOver(ctx context.Context, source *rig.Side, endpoint string, to rig.Target) (downtime time.Duration, err error) {
	stopWriting := startWriting(ctx, source)
	defer func() { err = errors.Join(err, stopWriting()) }()
	args := append([]string{"import", "--follow", "--from=http://" + endpoint, "--dial-timeout=1m"}, clusterFlags(to)...)
	cmd := exec.CommandContext(ctx, o.binary, args...)
	cmd.Stderr = os.Stderr
	out, err := cmd.StdoutPipe()
	if err != nil {
		return 0, err
	}
	if err := cmd.Start(); err != nil {
		return 0, err
	}
	since := time.Now()
	for lines := bufio.NewScanner(out); lines.Scan(); {
		fmt.Printf("%7.2f s  %s\n", time.Since(since).Seconds(), lines.Text())
		switch {
		case strings.Contains(lines.Text(), "send SIGUSR1"):
			time.Sleep(followTime)
			err = errors.Join(stopWriting(), cmd.Process.Signal(syscall.SIGUSR1))
			since = time.Now()
		case strings.Contains(lines.Text(), "clients can switch"):
			downtime = time.Since(since)
		}
	}
	return downtime, errors.Join(err, cmd.Wait())
}

// check fails unless the meta cluster has all keys and leases, and the last write.
func check(ctx context.Context, source *rig.Side, to rig.Target) (err error) {
	meta, err := to.Open(ctx)
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, meta.Close()) }()
	want, err := summarize(ctx, source)
	if err != nil {
		return err
	}
	got, err := summarize(ctx, meta)
	if err == nil && got != want {
		err = fmt.Errorf("the meta cluster has %+v, and the source %+v", got, want)
	}
	return err
}

type summary struct {
	keys, lastWrite int64
	leases          int
}

func summarize(ctx context.Context, side *rig.Side) (summary, error) {
	all, err := side.Get(ctx, "/", clientv3.WithPrefix(), clientv3.WithCountOnly())
	if err != nil {
		return summary{}, err
	}
	written, err := side.Get(ctx, writtenKey)
	if err != nil {
		return summary{}, err
	}
	leases, err := side.Leases(ctx)
	if err != nil {
		return summary{}, err
	}
	s := summary{keys: all.Count, leases: len(leases.Leases)}
	for _, kv := range written.Kvs {
		s.lastWrite = kv.ModRevision
	}
	return s, nil
}

func clusterFlags(t rig.Target) []string {
	return slices.DeleteFunc(t.ServeFlags(), func(flag string) bool { return strings.HasPrefix(flag, "--listen") })
}
