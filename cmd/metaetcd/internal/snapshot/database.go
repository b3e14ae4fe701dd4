package snapshot

import (
	"cmp"
	"context"
	"fmt"

	bolt "go.etcd.io/bbolt"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"go.etcd.io/etcd/server/v3/lease"
	"go.etcd.io/etcd/server/v3/lease/leasepb"
	"go.etcd.io/etcd/server/v3/storage/backend"
	"go.etcd.io/etcd/server/v3/storage/mvcc"
	"go.etcd.io/etcd/server/v3/storage/schema"
	"google.golang.org/protobuf/proto"

	"github.com/metaetcd/metaetcd/cmd/metaetcd/internal/cli"
)

// restoreDatabase reads an etcd's database. It does not use etcd's storage layer,
// which would index every key in memory. copied is the same database if that is a
// temporary copy, and otherwise nil. Errors call the file name.
func restoreDatabase(ctx context.Context, tx *bolt.Tx, copied *inPlace, name string, opts RestoreOptions) (*Restored, error) {
	auth, authErr := readAuth(tx)
	granted, leaseErr := decodeBucket[leasepb.Lease](tx, schema.Lease, inValue)
	alarms, alarmErr := decodeBucket[pb.AlarmMember](tx, schema.Alarm, inKey)
	if err := cmp.Or(authErr, leaseErr, alarmErr); err != nil {
		return nil, fmt.Errorf("%s is damaged: %w", name, err)
	}
	revision := readRevision(tx)
	metaCluster := readOrigin(tx, revision)

	what, total := "revisions read", int64(tx.Bucket(schema.Key.Name()).Stats().KeyN)
	if copied == nil {
		what, total = what+", in two passes", 2*total
	}
	progress := cli.NewLateProgress(opts.Out, what, total)
	defer progress.Done()
	chosen := func(visit func([]byte, *mvccpb.KeyValue) error) error {
		return verifyBuckets(ctx, tx, name, func(revision []byte, kv *mvccpb.KeyValue) error {
			progress.Add(1)
			if !opts.Keys.Has(metaCluster, kv.Key) {
				return nil
			}
			return visit(revision, kv)
		})
	}
	orphans := 0
	leases := func(attached map[int64]int) (leases []Lease) {
		leases, orphans = restartedLeases(granted, attached)
		return leases
	}
	var r *Restored
	var err error
	if copied != nil {
		r, err = copied.assemble(ctx, chosen, revision, opts.TempDir, leases)
	} else {
		r, err = Assemble(ctx, historyOf(chosen), revision, opts.TempDir, leases)
	}
	if err != nil {
		return nil, err
	}
	r.MetaCluster = metaCluster
	r.Auth = auth
	r.Alarms = alarms
	r.Orphans = orphans
	return r, nil
}

func historyOf(all revisions) History {
	return func(visit func(*mvccpb.KeyValue, bool) error) error {
		return all(func(revision []byte, kv *mvccpb.KeyValue) error { return visit(kv, mvcc.IsTombstone(revision)) })
	}
}

// readRevision returns the revision at which etcd would start: the revision of the
// last write, or the compacted revision if that is higher.
func readRevision(tx *bolt.Tx) int64 {
	meta := tx.Bucket(schema.Meta.Name())
	lastWrite, _ := tx.Bucket(schema.Key.Name()).Cursor().Last()
	revision := int64(1)
	for _, encoded := range [][]byte{lastWrite, meta.Get(schema.FinishedCompactKeyName), meta.Get(schema.ScheduledCompactKeyName)} {
		if encoded != nil {
			revision = max(revision, mvcc.BytesToRev(encoded).Main)
		}
	}
	return revision
}

// restartedLeases returns the leases as etcd would restart them, and the number
// of keys whose lease is missing. It changes attached.
func restartedLeases(granted []*leasepb.Lease, attached map[int64]int) (leases []Lease, orphans int) {
	for _, l := range granted {
		ttl := max(l.TTL, 1)
		// RemainingTTL is 0 unless etcd has checkpointed the lease.
		leases = append(leases, Lease{ID: l.ID, TTL: ttl, Remaining: cmp.Or(max(l.RemainingTTL, 0), ttl)})
		delete(attached, l.ID)
	}
	for id, keys := range attached {
		leases = append(leases, Lease{ID: id, TTL: lease.MaxLeaseTTL, Remaining: lease.MaxLeaseTTL})
		orphans += keys
	}
	return leases, orphans
}

// message is a pointer to the protobuf message M.
type message[M any] interface {
	*M
	proto.Message
}

// inKey and inValue say which part of a bucket's records is the message.
func inKey(key, _ []byte) []byte     { return key }
func inValue(_, value []byte) []byte { return value }

// decodeBucket returns the messages of a bucket. Older versions lack some buckets.
func decodeBucket[M any, P message[M]](tx *bolt.Tx, bucket backend.Bucket, part func(key, value []byte) []byte) ([]P, error) {
	b := tx.Bucket(bucket.Name())
	if b == nil {
		return nil, nil
	}
	var all []P
	err := b.ForEach(func(key, value []byte) error {
		m := P(new(M))
		all = append(all, m)
		return proto.Unmarshal(part(key, value), m)
	})
	if err != nil {
		return nil, fmt.Errorf("reading the bucket %s: %w", bucket, err)
	}
	return all, nil
}
