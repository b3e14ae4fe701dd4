package backup

import (
	"bytes"
	"context"
	"fmt"
	"io"
	"io/fs"
	"maps"
	"regexp"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/stretchr/testify/require"
	"go.etcd.io/etcd/api/v3/mvccpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/goleak"
	"go.uber.org/zap/zaptest"
	"google.golang.org/grpc"
	"google.golang.org/grpc/backoff"

	"github.com/metaetcd/metaetcd"
	"github.com/metaetcd/metaetcd/cmd/metaetcd/internal/backup/store"
	"github.com/metaetcd/metaetcd/cmd/metaetcd/internal/snapshot"
	"github.com/metaetcd/metaetcd/internal/testutil/etcdfake"
)

func TestMain(m *testing.M) { goleak.VerifyTestMain(m) }

const waitTimeout = time.Minute

var testClock = newClock(time.Now)

func now() time.Time { return testClock.now() }

func eventually(t *testing.T, what string, done func() bool) {
	t.Helper()
	for deadline := time.Now().Add(waitTimeout); !done(); time.Sleep(5 * time.Millisecond) {
		require.False(t, time.Now().After(deadline), "still waiting until %s", what)
	}
}

// memory is a Store.
type memory struct {
	mu    sync.Mutex
	files map[string][]byte
	sub   *memory // the partial backup
}

func newMemory() *memory { return &memory{files: map[string][]byte{}} }

func (m *memory) String() string { return "memory" }

func (m *memory) Sub(string) store.Store {
	m.mu.Lock()
	defer m.mu.Unlock()
	if m.sub == nil {
		m.sub = newMemory()
	}
	return m.sub
}

func (m *memory) clone() *memory {
	m.mu.Lock()
	defer m.mu.Unlock()
	return &memory{files: maps.Clone(m.files)}
}

// names returns the files of a kind, in the order of their times.
func (m *memory) names(kind string) []string {
	return slices.DeleteFunc(slices.Sorted(maps.Keys(m.clone().files)), func(name string) bool {
		return !strings.HasSuffix(name, kind)
	})
}

func (m *memory) List(_ context.Context, _ *regexp.Regexp, visit func(store.File)) error {
	for name, content := range m.clone().files {
		visit(store.File{Name: name, Size: int64(len(content))})
	}
	return nil
}

func (m *memory) Open(_ context.Context, name string) (io.ReadCloser, error) {
	m.mu.Lock()
	defer m.mu.Unlock()
	content, ok := m.files[name]
	if !ok {
		return nil, fs.ErrNotExist
	}
	return io.NopCloser(bytes.NewReader(content)), nil
}

func (m *memory) Put(_ context.Context, name string, content *io.SectionReader) (err error) {
	m.mu.Lock()
	defer m.mu.Unlock()
	m.files[name], err = io.ReadAll(content)
	return err
}

func (m *memory) Delete(_ context.Context, name string) error {
	m.mu.Lock()
	defer m.mu.Unlock()
	delete(m.files, name)
	return nil
}

// faulty is one run's way to a Store.
type faulty struct {
	store.Store
	main      *faulty // whose faults apply, if this is the way to a partial backup
	mu        sync.Mutex
	beforePut func(ctx context.Context, name string, size int64) error
}

func (f *faulty) intercept(beforePut func(ctx context.Context, name string, size int64) error) {
	f.mu.Lock()
	defer f.mu.Unlock()
	f.beforePut = beforePut
}

func (f *faulty) failWith(err error) {
	f.intercept(func(context.Context, string, int64) error { return err })
}

func (f *faulty) Sub(dir string) store.Store { return &faulty{Store: f.Store.Sub(dir), main: f} }

func (f *faulty) Put(ctx context.Context, name string, content *io.SectionReader) error {
	faults, path := f, name
	if f.main != nil {
		faults, path = f.main, partialDir+"/"+name
	}
	faults.mu.Lock()
	before := faults.beforePut
	faults.mu.Unlock()
	if before != nil {
		if err := before(ctx, path, content.Size()); err != nil {
			return err
		}
	}
	return f.Store.Put(ctx, name, content)
}

// site is a meta cluster and the target of its backup.
type site struct {
	t      *testing.T
	config func() metaetcd.Config
	target *memory

	// Only a site in memory has these. The keys below /a/ and /b/ are on the
	// members of those names.
	coordinator, a, b *etcdfake.Server
	network           etcdfake.Network // has them under their names
}

func newSite(t *testing.T) *site {
	s := &site{t: t, target: newMemory(), coordinator: etcdfake.New(1), a: etcdfake.New(2), b: etcdfake.New(3)}
	t.Cleanup(s.network.Close)
	for name, server := range map[string]*etcdfake.Server{"coordinator": s.coordinator, "a": s.a, "b": s.b} {
		server.SetVersion("3.7.0")
		s.network.Point(name+":2379", server)
	}
	s.config = func() metaetcd.Config {
		return metaetcd.Config{
			Coordinator: s.dial("coordinator"),
			Members:     []metaetcd.Member{{Name: "a", Client: s.dial("a")}, {Name: "b", Client: s.dial("b")}},
			Placement:   []metaetcd.Rule{{Prefix: "/a/", Members: []string{"a"}}, {Prefix: "/b/", Members: []string{"b"}}},
		}
	}
	return s
}

func (s *site) dial(name string) *clientv3.Client {
	soon := grpc.WithConnectParams(grpc.ConnectParams{Backoff: backoff.Config{BaseDelay: time.Second, Multiplier: 1, MaxDelay: time.Second}})
	cli, err := s.network.ClientWith([]grpc.DialOption{soon}, "http://"+name+":2379")
	require.NoError(s.t, err)
	s.t.Cleanup(func() { _ = cli.Close() })
	return cli
}

func (s *site) client() *metaetcd.Client {
	cli, err := metaetcd.New(s.t.Context(), s.config())
	require.NoError(s.t, err)
	s.t.Cleanup(func() { _ = cli.Close() })
	return cli
}

func (s *site) put(cli *metaetcd.Client, key, value string, opts ...clientv3.OpOption) int64 {
	resp, err := cli.Put(s.t.Context(), key, value, opts...)
	require.NoError(s.t, err)
	return resp.Header.Revision
}

// running is a call of Run.
type running struct {
	t        *testing.T
	target   *faulty
	registry *prometheus.Registry
	cancel   context.CancelFunc
	done     chan struct{}
	err      error
}

// start starts a run, which takes no further snapshots and deletes nothing unless
// adjust says so.
func (s *site) start(adjust ...func(*Config)) *running {
	ctx, cancel := context.WithCancel(s.t.Context())
	r := &running{
		t:        s.t,
		target:   &faulty{Store: s.target},
		registry: prometheus.NewRegistry(),
		cancel:   cancel,
		done:     make(chan struct{}),
	}
	clusters := s.config()
	cfg := Config{
		Open:             func(ctx context.Context) (*metaetcd.Client, error) { return metaetcd.New(ctx, clusters) },
		Store:            r.target,
		Interval:         20 * time.Millisecond,
		SnapshotInterval: time.Hour,
		Keep:             time.Hour,
		Timeout:          waitTimeout,
		TempDir:          s.t.TempDir(),
		Logger:           zaptest.NewLogger(s.t),
		Metrics:          r.registry,
	}
	for _, f := range adjust {
		f(&cfg)
	}
	go func() {
		defer close(r.done)
		r.err = Run(ctx, cfg)
	}()
	s.t.Cleanup(r.kill)
	return r
}

func (r *running) stop() {
	r.cancel()
	require.NoError(r.t, r.wait())
}

// errKilled ends a run at its next write.
var errKilled = fmt.Errorf("killed: %w", context.Canceled)

// kill stops the run, which can store nothing more.
func (r *running) kill() {
	r.target.failWith(errKilled)
	r.cancel()
	<-r.done
}

func (r *running) wait() error {
	eventually(r.t, "the run has ended", func() bool { return isClosed(r.done) })
	return r.err
}

// metric returns the value of metaetcd_backup_NAME, with a label's value if given.
func (r *running) metric(name string, label ...string) float64 {
	families, err := r.registry.Gather()
	require.NoError(r.t, err)
	for _, family := range families {
		for _, m := range family.Metric {
			if family.GetName() == "metaetcd_backup_"+name && (len(label) == 0 || m.Label[0].GetValue() == label[0]) {
				return m.Gauge.GetValue() + m.Counter.GetValue()
			}
		}
	}
	return -1
}

// reach waits until a revision can be restored, and the run has confirmed that.
func (r *running) reach(revision int64) {
	r.t.Helper()
	called := time.Now()
	eventually(r.t, fmt.Sprint("the backup has revision ", revision), func() bool {
		require.False(r.t, isClosed(r.done), "the run has ended")
		since := time.Since(called).Seconds()
		return r.metric("revision") >= float64(revision) && r.metric("age_seconds") < since
	})
}

func (s *site) spans() []*span {
	c, err := load(s.t.Context(), s.target)
	require.NoError(s.t, err)
	return c.spans()
}

func tryRestore(t *testing.T, from store.Store, p Point, out io.Writer) (*snapshot.Restored, error) {
	c, err := load(t.Context(), from)
	if err != nil {
		return nil, err
	}
	return c.Restore(t.Context(), p, t.TempDir(), out)
}

func restore(t *testing.T, from store.Store, p Point) *snapshot.Restored {
	t.Helper()
	r, err := tryRestore(t, from, p, io.Discard)
	require.NoError(t, err, "%s", p)
	t.Cleanup(func() { require.NoError(t, r.Close()) })
	return r
}

// restoreOutput returns what a restore tells its user.
func restoreOutput(t *testing.T, from store.Store, p Point) string {
	t.Helper()
	var out strings.Builder
	r, err := tryRestore(t, from, p, &out)
	require.NoError(t, err, "%s", p)
	require.NoError(t, r.Close())
	return out.String()
}

func catalogOf(t *testing.T, from store.Store) *Catalog {
	t.Helper()
	c, err := load(t.Context(), from)
	require.NoError(t, err)
	return c
}

func restoreError(t *testing.T, from store.Store, p Point) string {
	t.Helper()
	_, err := tryRestore(t, from, p, io.Discard)
	require.Error(t, err, "%s", p)
	return err.Error()
}

// keys describes all keys at a revision, or at the current one.
func keys(t *testing.T, from snapshot.Getter, revision int64) (all []string) {
	t.Helper()
	for kv, err := range snapshot.Pairs(t.Context(), from, revision) {
		require.NoError(t, err)
		all = append(all, describe(kv))
	}
	return all
}

func describe(kv *mvccpb.KeyValue) string {
	return fmt.Sprintf("%q=%.40q create %d mod %d version %d lease %x",
		kv.Key, kv.Value, kv.CreateRevision, kv.ModRevision, kv.Version, kv.Lease)
}

// ttls returns the granted TTL of each lease.
func ttls(t *testing.T, from snapshot.Source) map[clientv3.LeaseID]int64 {
	t.Helper()
	leases, err := snapshot.Leases(t.Context(), from, nil)
	require.NoError(t, err)
	all := map[clientv3.LeaseID]int64{}
	for _, l := range leases {
		all[clientv3.LeaseID(l.ID)] = l.TTL
	}
	return all
}

func verify(t *testing.T, s store.Store) error {
	c, err := load(t.Context(), s)
	require.NoError(t, err)
	return c.Verify(t.Context(), io.Discard)
}
