package member

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"math"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"

	"github.com/metaetcd/metaetcd/cmd/metaetcd/internal/space"
	"github.com/metaetcd/metaetcd/cmd/metaetcd/internal/survey"
	"github.com/metaetcd/metaetcd/internal/cluster/directory"
	"github.com/metaetcd/metaetcd/internal/etcd/wire"
)

// This file has what `metaetcd member reclaim` does with one cluster after the compaction.

// shrink defragments a cluster's servers in turn, and disarms its alarm unless a file is
// still over its quota. It stops at a server that fails, since the next would probably
// fail alike, and two failed servers can cost the quorum.
func (r reclaimer) shrink(ctx context.Context, conn *directory.Conn) (*Database, error) {
	cluster := survey.Cluster{Member: conn.Name}
	voters, err := r.voters(ctx, conn)
	if err != nil {
		return nil, err
	}
	if conn.Name == "" {
		if err := compactCoordinator(ctx, conn, voters[0].Value.Status.Header.GetRevision()); err != nil {
			return nil, err
		}
	}
	fmt.Fprintf(r.side, "Defragmenting %s.\n", cluster)
	db := &Database{Cluster: cluster.Name()}
	for _, server := range voters {
		after, err := defragment(ctx, server)
		if err != nil {
			return nil, err
		}
		db.Before = max(db.Before, server.Value.Status.DbSize)
		db.After = max(db.After, after.DbSize)
		if quota := wire.Quota(after); quota > 0 {
			db.Quota = min(cmp.Or(db.Quota, math.MaxInt64), quota)
			db.Full = db.Full || after.DbSize >= quota
		}
	}
	if db.Full {
		return db, nil
	}
	ctx, cancel := context.WithTimeout(ctx, r.clusters.Timeout())
	defer cancel()
	if err := space.Disarm(ctx, pb.NewMaintenanceClient(voters[0].Conn)); err != nil {
		return nil, fmt.Errorf("cannot disarm the alarm: %w", err)
	}
	err = space.TryPut(ctx, conn.Client) // etcd before 3.6 does not report its quota.
	db.Full = errors.Is(err, rpctypes.ErrGRPCNoSpace)
	if err != nil && !db.Full {
		return nil, fmt.Errorf("it does not accept writes: %w", err)
	}
	return db, nil
}

// voters returns the servers that can be defragmented, and warns of the others.
func (r reclaimer) voters(ctx context.Context, conn *directory.Conn) (voters []wire.Reply[wire.Report], err error) {
	ctx, cancel := context.WithTimeout(ctx, r.clusters.Timeout())
	defer cancel()
	header, err := conn.Probe(ctx)
	if err != nil {
		return nil, fmt.Errorf("cannot defragment it: %w", err)
	}
	// A server that its node is defragmenting just now is worth the wait.
	for _, server := range conn.Survey(ctx, r.clusters.Timeout()) {
		var why string
		switch st := server.Value.Status; {
		case server.Err != nil:
			why = wire.Plain(server.Err).Error()
		case st == nil:
			return nil, rpctypes.ErrPermissionDenied
		case st.Header.GetClusterId() != header.GetClusterId():
			why = "it belongs to another etcd cluster"
		case !server.Value.Votes():
			why = "it is a learner, or has no leader"
		default:
			voters = append(voters, server)
			continue
		}
		fmt.Fprintf(r.side, "warning: %s: skipped %s (%s); if the alarm returns with that server, run this command again\n",
			survey.Cluster{Member: conn.Name}, server.Endpoint, why)
	}
	if len(voters) == 0 {
		return nil, errors.New("none of its servers can be defragmented")
	}
	return voters, nil
}

// compactCoordinator discards the coordinator's history, which nothing needs.
func compactCoordinator(ctx context.Context, conn *directory.Conn, rev int64) error {
	ctx, cancel := context.WithTimeout(ctx, rewriteTimeout)
	defer cancel()
	_, err := conn.PlainKV().Compact(ctx, &pb.CompactionRequest{Revision: rev, Physical: true})
	if errors.Is(err, rpctypes.ErrGRPCCompacted) {
		return nil
	}
	return err
}

// defragment returns the server's status afterwards.
func defragment(ctx context.Context, server wire.Reply[wire.Report]) (*pb.StatusResponse, error) {
	ctx, cancel := context.WithTimeout(ctx, rewriteTimeout)
	defer cancel()
	maintenance := pb.NewMaintenanceClient(server.Conn)
	_, err := maintenance.Defragment(ctx, &pb.DefragmentRequest{})
	switch {
	case errors.Is(err, rpctypes.ErrGRPCPermissionDenied):
		return nil, rpctypes.ErrPermissionDenied
	case err != nil:
		return nil, fmt.Errorf("cannot defragment %s: %w; check that its disk has room for a copy of up to %s",
			server.Endpoint, wire.Plain(err), size(server.Value.Status.DbSizeInUse))
	}
	return maintenance.Status(ctx, &pb.StatusRequest{})
}

// isCrowded reports whether the cluster is full, or soon will be again.
func (db *Database) isCrowded() bool {
	return db.Full || !space.Fits(&pb.StatusResponse{DbSize: db.After, DbSizeQuota: db.Quota})
}

// advice says how to give a crowded cluster half as much again as it holds.
func (db *Database) advice(compacted bool) string {
	const mebibyte = 1 << 20
	quota := (db.After*3/2/mebibyte + 1) * mebibyte
	contents := "live keys"
	if !compacted {
		contents = "keys and their history"
	}
	return fmt.Sprintf("%s fill its quota: give it `etcd-flags: {quota-backend-bytes: %d}` in the file on every host "+
		"(without nodes, give etcd that flag), restart its servers one at a time, and run `metaetcd member reclaim` again", contents, quota)
}
