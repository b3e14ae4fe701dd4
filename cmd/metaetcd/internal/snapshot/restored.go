package snapshot

import (
	"cmp"
	"context"
	"encoding/hex"
	"errors"
	"fmt"
	"io"
	"os"

	bolt "go.etcd.io/bbolt"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/server/v3/etcdserver/txn"
	"go.etcd.io/etcd/server/v3/lease"
	"go.etcd.io/etcd/server/v3/storage/backend"
	"go.etcd.io/etcd/server/v3/storage/mvcc"
	"go.etcd.io/etcd/server/v3/storage/schema"
	"go.uber.org/zap"
	"go.uber.org/zap/zapcore"
	"google.golang.org/grpc"

	"github.com/metaetcd/metaetcd/cmd/metaetcd/internal/auth/authstate"
)

// RestoreOptions configures Restore.
type RestoreOptions struct {
	TempDir       string // empty means the system's temporary directory
	SkipHashCheck bool   // accept a file whose checksum is missing or wrong
}

// Restored is a Source that reads a private copy of a snapshot through etcd's
// storage layer. No server runs, so the snapshot's authentication, alarms and
// cluster version restrict nothing, and its leases do not count down.
type Restored struct {
	Sum     string          // prefix of the database's checksum
	Backend backend.Backend // has all of etcd's buckets; valid until Close; nil after Assemble

	// MetaCluster is the ID of the meta cluster that was saved. It is 0 if an
	// etcd, or a release up to 0.3, has written the snapshot.
	MetaCluster uint64

	Auth   authstate.State // with password hashes, and without a key for tokens
	Alarms []*pb.AlarmMember

	// Orphans counts the keys whose lease is missing from the snapshot. etcd
	// keeps such keys for ever, so their leases get the longest possible TTL.
	Orphans int

	path   string // of the copy
	store  mvcc.KV
	table  io.Closer // instead of store, after Assemble
	kv     clientv3.KV
	leases map[clientv3.LeaseID]Lease
}

// Warn prints what a copy of the snapshot's keys does not carry over as it is.
func (r *Restored) Warn(out io.Writer) {
	for _, a := range r.Alarms {
		fmt.Fprintf(out, "warning: the snapshot has the alarm %s of server %x, which is not carried over\n", a.Alarm, a.MemberID)
	}
	if r.Orphans > 0 {
		fmt.Fprintf(out, "warning: %d keys have a lease that is missing from the snapshot; as in etcd, they will not expire\n", r.Orphans)
	}
}

// Restore opens a snapshot, or with SkipHashCheck a server's snap/db. It does
// not lock or change that file. The copy takes as much space as the file.
func Restore(ctx context.Context, path string, opts RestoreOptions) (_ *Restored, err error) {
	f, err := os.CreateTemp(opts.TempDir, "metaetcd-restored-*")
	if err != nil {
		return nil, err
	}
	r := &Restored{path: f.Name(), leases: map[clientv3.LeaseID]Lease{}}
	defer func() {
		if err != nil {
			_ = r.Close()
		}
	}()
	var sum []byte
	err = readFile(ctx, path, func(c unpacked) (err error) {
		sum, err = c.copyToFile(f, path, opts.SkipHashCheck)
		return err
	})
	if err = cmp.Or(err, f.Close()); err != nil {
		return nil, err
	}
	r.Sum = hex.EncodeToString(sum[:8])
	if err := verifyDatabase(ctx, r.path, path); err != nil {
		return nil, err
	}
	if err := r.open(path); err != nil {
		return nil, err
	}
	return r, nil
}

// open loads the copy. Errors call the file name.
func (r *Restored) open(name string) (err error) {
	defer recoverDamage(name, &err)
	lg := zap.NewNop().WithOptions(zap.WithFatalHook(zapcore.WriteThenPanic))
	cfg := backend.DefaultBackendConfig(lg)
	cfg.Path, cfg.UnsafeNoFsync, cfg.BackendFreelistType = r.path, true, bolt.FreelistMapType
	be := backend.New(cfg)
	_ = os.Remove(r.path) // so that a killed process leaves nothing

	tx := be.BatchTx()
	tx.LockOutsideApply()
	for _, bucket := range schema.AllBuckets { // older versions lack some
		tx.UnsafeCreateBucket(bucket)
	}
	for _, l := range schema.MustUnsafeGetAllLeases(tx) {
		ttl := max(l.TTL, 1)
		// RemainingTTL is 0 unless etcd has checkpointed the lease.
		r.leases[clientv3.LeaseID(l.ID)] = Lease{ID: l.ID, TTL: ttl, Remaining: cmp.Or(max(l.RemainingTTL, 0), ttl)}
	}
	tx.Unlock()
	be.ForceCommit()

	r.Auth = readAuth(lg, be)

	used := &usedLeases{keys: map[clientv3.LeaseID]int{}}
	r.store = mvcc.NewStore(lg, be, used, mvcc.StoreConfig{})
	r.kv = clientv3.NewKVFromKVClient(storeClient{store: r.store, lg: lg}, nil)
	r.MetaCluster = readOrigin(be, r.store.Rev())
	for id, keys := range used.keys {
		if _, ok := r.leases[id]; !ok {
			r.leases[id] = Lease{ID: int64(id), TTL: lease.MaxLeaseTTL, Remaining: lease.MaxLeaseTTL}
			r.Orphans += keys
		}
	}
	// Close must not wait for a transaction that a panic above has left locked.
	r.Backend = be
	if r.Alarms, err = schema.NewAlarmBackend(lg, be).GetAllAlarms(); err != nil {
		return fmt.Errorf("%s is damaged: reading its alarms: %w", name, err)
	}
	return nil
}

// Close removes the copy.
func (r *Restored) Close() error {
	var err error
	if r.Backend != nil {
		err = errors.Join(r.store.Close(), r.Backend.Close())
	}
	if r.table != nil {
		err = r.table.Close()
	}
	_ = os.Remove(r.path) // if open has not
	return err
}

// Get implements Source. With a limit, Count may omit the keys beyond it, because
// counting them for each page would cost more than reading the pages.
func (r *Restored) Get(ctx context.Context, key string, opts ...clientv3.OpOption) (*clientv3.GetResponse, error) {
	return r.kv.Get(ctx, key, opts...)
}

// Leases implements Source.
func (r *Restored) Leases(context.Context) (*clientv3.LeaseLeasesResponse, error) {
	resp := &clientv3.LeaseLeasesResponse{}
	for id := range r.leases {
		resp.Leases = append(resp.Leases, clientv3.LeaseStatus{ID: id})
	}
	return resp, nil
}

// TimeToLive implements Source. It returns the time with which etcd would
// restart the lease: its last checkpoint, or else its full TTL.
func (r *Restored) TimeToLive(
	_ context.Context, id clientv3.LeaseID, _ ...clientv3.LeaseOption,
) (*clientv3.LeaseTimeToLiveResponse, error) {
	l, ok := r.leases[id]
	if !ok {
		return &clientv3.LeaseTimeToLiveResponse{ID: id, TTL: -1}, nil
	}
	return &clientv3.LeaseTimeToLiveResponse{ID: id, TTL: l.Remaining, GrantedTTL: l.TTL}, nil
}

// storeClient serves Range, and no other method, from a store.
type storeClient struct {
	pb.KVClient
	store mvcc.KV
	lg    *zap.Logger
}

// Range implements pb.KVClient.
func (c storeClient) Range(ctx context.Context, req *pb.RangeRequest, _ ...grpc.CallOption) (*pb.RangeResponse, error) {
	resp, _, err := txn.Range(ctx, c.lg, c.store, req, false)
	return resp, err
}

// usedLeases counts the keys that a store attaches to each lease as it loads.
type usedLeases struct {
	lease.FakeLessor
	keys map[clientv3.LeaseID]int
}

// Attach implements lease.Lessor.
func (u *usedLeases) Attach(id lease.LeaseID, items []lease.LeaseItem) error {
	u.keys[clientv3.LeaseID(id)] += len(items)
	return nil
}
