package member

import (
	"context"
	"fmt"

	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/protobuf/proto"

	"github.com/metaetcd/metaetcd/cmd/metaetcd/internal/importer"
	"github.com/metaetcd/metaetcd/cmd/metaetcd/internal/snapshot"
	"github.com/metaetcd/metaetcd/internal/etcd/wire"
	"github.com/metaetcd/metaetcd/internal/format"
)

// The functions of this file check that a backup is of this meta cluster.

const ifSure = "if you are sure that it is the right one, add --skip-origin-check"

// checkRecordedOrigin rejects a backup that names another meta cluster.
func (r *replacement) checkRecordedOrigin(backup *importer.Backup) error {
	if own := r.protocol.Topology.ClusterID; backup.MetaCluster != 0 && backup.MetaCluster != own {
		return fmt.Errorf("the backup is of another meta cluster, %x, and this is %x; %s", backup.MetaCluster, own, ifSure)
	}
	return nil
}

// comparedKeys is how many keys of each survivor are looked up in a backup.
const comparedKeys = 1000

// compareWithSurvivors checks a backup that names no meta cluster, such as a backup
// of release 0.3. A key that has not changed since the backup's revision must be in
// the backup exactly as it is now.
func (r *replacement) compareWithSurvivors(ctx context.Context, backup *importer.Backup) error {
	total := 0
	for i, name := range r.protocol.Names {
		if r.targets[name] != nil {
			continue
		}
		compared, err := r.compareWith(ctx, i, backup)
		if err != nil {
			return err
		}
		total += compared
	}
	if total == 0 {
		return fmt.Errorf("the backup does not name its meta cluster, and no other member has a key that is old enough to be in it; %s", ifSure)
	}
	fmt.Fprintf(r.side, "The backup does not name its meta cluster, but agrees with %d keys of the other members.\n", total)
	return nil
}

func (r *replacement) compareWith(ctx context.Context, member int, backup *importer.Backup) (compared int, err error) {
	name := r.protocol.Names[member]
	survivor := clientv3.NewKVFromKVClient(r.protocol.KV(member), r.protocol.Client(member))
	for kv, err := range snapshot.Pairs(ctx, survivor, 0) {
		if err != nil {
			return 0, wire.WithMember(name, err)
		}
		// A move's strays and foreign values say nothing.
		if r.protocol.Ring.MemberOf(kv.Key) != member || format.ToUser(kv) != nil || kv.ModRevision > r.part.Revision {
			continue
		}
		saved, err := backup.Source.Get(ctx, string(kv.Key))
		if err != nil {
			return 0, fmt.Errorf("reading the backup: %w", err)
		}
		if len(saved.Kvs) == 0 || !proto.Equal(saved.Kvs[0], kv) {
			return 0, fmt.Errorf("the backup is of another meta cluster: it lacks what member %s has had at %.200q since revision %d; %s",
				name, kv.Key, kv.ModRevision, ifSure)
		}
		if compared++; compared == comparedKeys {
			break
		}
	}
	return compared, nil
}
