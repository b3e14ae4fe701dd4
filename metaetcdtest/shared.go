package metaetcdtest

import (
	"errors"
	"fmt"
	"os"
	"slices"
	"sync"
)

// Start is like [New] for callers without a testing.TB, such as a TestMain whose
// tests share one cluster. The returned function stop closes the etcd clients that
// [Cluster.Config] created, stops the servers and removes their data. It also
// returns an error if a client's self-check ([metaetcd.Config.Canary]) has failed.
// Later calls of stop return the same result.
//
// Tests that share the cluster may call [Cluster.Client] and [Cluster.ConfigFile] in
// parallel. They see each other's keys and injected faults. Methods without a
// testing.TB parameter, such as [Node.Start], have no test to fail, so they panic on
// an error.
func Start(members int, opts ...Option) (c *Cluster, stop func() error, err error) {
	dir, err := os.MkdirTemp("", "metaetcdtest-")
	if err != nil {
		return nil, nil, fmt.Errorf("metaetcdtest: %w", err)
	}
	t := &noTest{}
	stop = sync.OnceValue(func() error { return errors.Join(t.end(), os.RemoveAll(dir)) })
	if c, err = startCluster(t, dir, members, opts); err != nil {
		return nil, nil, errors.Join(fmt.Errorf("metaetcdtest: %w", err), stop())
	}
	return c, stop, nil
}

// owner receives the failures of servers and clients, and releases them when it
// ends. It is the part of testing.TB that they need.
type owner interface {
	Helper()
	Cleanup(func())
	Logf(format string, args ...any)
	Errorf(format string, args ...any)
	Fatalf(format string, args ...any)
}

// noTest owns a cluster of Start.
type noTest struct {
	mu       sync.Mutex
	cleanups []func()
	err      error
}

func (*noTest) Helper()                           {}
func (*noTest) Logf(string, ...any)               {}
func (*noTest) Fatalf(format string, args ...any) { panic(fmt.Errorf(format, args...)) }

func (t *noTest) Errorf(format string, args ...any) {
	t.mu.Lock()
	defer t.mu.Unlock()
	t.err = errors.Join(t.err, fmt.Errorf(format, args...))
}

func (t *noTest) Cleanup(f func()) {
	t.mu.Lock()
	defer t.mu.Unlock()
	t.cleanups = append(t.cleanups, f)
}

// end runs the cleanups, last first, and returns what Errorf has received.
func (t *noTest) end() error {
	t.mu.Lock()
	cleanups := t.cleanups
	t.mu.Unlock()
	for _, f := range slices.Backward(cleanups) {
		f() // may call Errorf
	}
	t.mu.Lock()
	defer t.mu.Unlock()
	return t.err
}
