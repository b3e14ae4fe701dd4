package releases_test

import (
	"fmt"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	clientv3 "go.etcd.io/etcd/client/v3"
	"golang.org/x/sync/errgroup"

	"github.com/metaetcd/metaetcd/tests/internal/release"
)

// The history is several times the spool's buffer, and two processes write it
// concurrently, so that their revisions commit out of order.
func (b binaries) testUpgradeLargeHistory(t *testing.T) {
	const writes = 60000
	const writers = 60
	value := strings.Repeat("v", 3<<10)
	s := newSite(t, 0)
	w := s.newWriter(b.proxies[release.V0_1])
	processes := []*process{w.process, s.startProxy(b.proxies[release.V0_1])}
	var g errgroup.Group
	for i := range writers {
		g.Go(func() error {
			for j := range writes / writers {
				key := fmt.Sprintf("many/%d/%d", i, j/4)
				op := clientv3.OpPut(key, value)
				if j%16 == 3 {
					op = clientv3.OpDelete(key)
				}
				if _, err := processes[i%2].Do(s.ctx, op); err != nil {
					return err
				}
			}
			return nil
		})
	}
	require.NoError(t, g.Wait())
	middle := w.do(clientv3.OpPut(hotKey, "value"))
	before := sorted(w.model.state)
	w.do(clientv3.OpDelete("many/", clientv3.WithRange("many/5")))
	for _, p := range processes {
		p.kill()
	}

	began := time.Now()
	out := succeeds(t, s.command(b.today, "upgrade", "--yes", "--spool", filepath.Join(t.TempDir(), "spool")))
	t.Logf("%d events in %v\n%s", len(w.model.changes), time.Since(began), out)

	c := s.Client(t)
	require.Equal(t, sorted(w.model.state), get(s.ctx, t, c, "", clientv3.WithPrefix()))
	require.Equal(t, before, get(s.ctx, t, c, "", clientv3.WithPrefix(), clientv3.WithRev(middle)))
	s.verifyWatch(c, w.model, 1, func(string) bool { return true }, "", clientv3.WithPrefix())
	succeeds(t, s.command(b.today, "check"))
}
