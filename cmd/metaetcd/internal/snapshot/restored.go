package snapshot

import (
	"context"
	"encoding/hex"
	"fmt"
	"os"
	"path/filepath"

	bolt "go.etcd.io/bbolt"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/etcdutl/v3/snapshot"
	"go.etcd.io/etcd/server/v3/embed"
	"go.etcd.io/etcd/server/v3/etcdserver/api/v3client"
	"go.etcd.io/etcd/server/v3/lease/leasepb"
	"go.etcd.io/etcd/server/v3/storage/schema"
	"go.uber.org/zap"
	"google.golang.org/protobuf/proto"
)

// Restored is an embedded etcd restored from a snapshot. It listens on no port.
type Restored struct {
	*clientv3.Client
	Sum string // prefix of the snapshot's checksum

	etcd *embed.Etcd
	dir  string
	path string // of the snapshot
}

// Restore starts an etcd from a snapshot. Its data takes as much space as the
// snapshot, under dir or, if dir is empty, the system's temporary directory.
func Restore(ctx context.Context, path, dir string) (_ *Restored, err error) {
	sum, err := verify(path)
	if err != nil {
		return nil, err
	}
	r := &Restored{Sum: hex.EncodeToString(sum[:8]), path: path}
	if r.dir, err = os.MkdirTemp(dir, "metaetcd-restored-*"); err != nil {
		return nil, err
	}
	defer func() {
		if err != nil {
			_ = r.Close()
		}
	}()
	cfg := embed.NewConfig()
	cfg.Dir = filepath.Join(r.dir, "data")
	err = snapshot.NewV3(zap.NewNop()).Restore(snapshot.RestoreConfig{
		SnapshotPath: path, Name: cfg.Name, OutputDataDir: cfg.Dir, PeerURLs: []string{embed.DefaultInitialAdvertisePeerURLs},
		InitialCluster: cfg.InitialCluster, InitialClusterToken: cfg.InitialClusterToken,
	})
	if err != nil {
		return nil, fmt.Errorf("restoring %s: %w", path, err)
	}
	cfg.ListenClientUrls, cfg.ListenPeerUrls = nil, nil
	cfg.QuotaBackendBytes = -1 // no quota
	cfg.UnsafeNoFsync = true
	cfg.ZapLoggerBuilder = embed.NewZapLoggerBuilder(zap.NewNop())
	if r.etcd, err = embed.StartEtcd(cfg); err != nil {
		return nil, fmt.Errorf("starting an etcd from %s: %w", path, err)
	}
	select {
	case <-r.etcd.Server.ReadyNotify():
	case err := <-r.etcd.Err():
		return nil, fmt.Errorf("starting an etcd from %s: %w", path, err)
	case <-ctx.Done():
		r.etcd.Server.Stop()
		return nil, ctx.Err()
	}
	r.Client = v3client.New(r.etcd.Server)
	return r, nil
}

// Close stops the etcd and removes its data.
func (r *Restored) Close() error {
	if r.Client != nil {
		_ = r.Client.Close()
	}
	if r.etcd != nil {
		r.etcd.Close()
	}
	return os.RemoveAll(r.dir)
}

// HoldLeases makes the client report each of the snapshot's leases with its
// full TTL, however long reading takes.
func (r *Restored) HoldLeases() error {
	db, err := bolt.Open(r.path, 0o400, &bolt.Options{ReadOnly: true})
	if err != nil {
		return err
	}
	defer func() { _ = db.Close() }()
	held := heldLeases{r.Lease, map[clientv3.LeaseID]int64{}}
	r.Lease = held
	return db.View(func(tx *bolt.Tx) error {
		leases := tx.Bucket(schema.Lease.Name())
		if leases == nil {
			return nil
		}
		return leases.ForEach(func(_, value []byte) error {
			var l leasepb.Lease
			err := proto.Unmarshal(value, &l)
			held.ttls[clientv3.LeaseID(l.ID)] = l.TTL
			return err
		})
	})
}

// heldLeases reports leases that never expire.
type heldLeases struct {
	clientv3.Lease
	ttls map[clientv3.LeaseID]int64
}

// Leases implements clientv3.Lease.
func (h heldLeases) Leases(context.Context) (*clientv3.LeaseLeasesResponse, error) {
	resp := &clientv3.LeaseLeasesResponse{}
	for id := range h.ttls {
		resp.Leases = append(resp.Leases, clientv3.LeaseStatus{ID: id})
	}
	return resp, nil
}

// TimeToLive implements clientv3.Lease.
func (h heldLeases) TimeToLive(_ context.Context, id clientv3.LeaseID, _ ...clientv3.LeaseOption) (*clientv3.LeaseTimeToLiveResponse, error) {
	ttl, ok := h.ttls[id]
	if !ok {
		return &clientv3.LeaseTimeToLiveResponse{ID: id, TTL: -1}, nil
	}
	return &clientv3.LeaseTimeToLiveResponse{ID: id, TTL: ttl, GrantedTTL: ttl}, nil
}
