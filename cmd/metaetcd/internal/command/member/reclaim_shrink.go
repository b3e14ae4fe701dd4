package member

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"math"
	"slices"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/connectivity"
	"google.golang.org/grpc/status"

	"github.com/metaetcd/metaetcd/cmd/metaetcd/internal/space"
	"github.com/metaetcd/metaetcd/cmd/metaetcd/internal/survey"
	"github.com/metaetcd/metaetcd/internal/cluster/directory"
	"github.com/metaetcd/metaetcd/internal/cluster/member"
	"github.com/metaetcd/metaetcd/internal/etcd/wire"
	"github.com/metaetcd/metaetcd/internal/syncutil"
)

// This file has what `metaetcd member reclaim` does with one cluster after the compaction.

// shrink defragments a cluster's servers in turn, and disarms its alarm unless a file is
// still over its quota. It stops at a server that fails; see space.LeaderLast.
func (r *reclaimer) shrink(ctx context.Context, conn *directory.Conn) (*Database, error) {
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
	db := &Database{Cluster: cluster.Name()}
	for _, server := range voters {
		after, err := r.defragment(ctx, server)
		if err != nil {
			return nil, err
		}
		db.Before = max(db.Before, server.Value.Status.DbSize)
		db.After = max(db.After, after.DbSize)
		if quota := wire.Quota(after); quota > 0 {
			db.Quota = min(cmp.Or(db.Quota, math.MaxInt64), quota)
			db.Full = db.Full || after.DbSize >= quota
		}
		db.crowded = db.crowded || !space.Fits(after)
		db.inReserve = db.inReserve || (conn.Name != "" && member.SpaceLevelOf(after, r.reserve) > member.SpaceAvailable)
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

// voters returns the servers that can be defragmented, the leader last, and warns of the others.
func (r *reclaimer) voters(ctx context.Context, conn *directory.Conn) (voters []wire.Reply[wire.Report], err error) {
	servers := r.awaitIdle(ctx, conn, r.side)
	ctx, cancel := context.WithTimeout(ctx, r.clusters.Timeout())
	defer cancel()
	header, err := conn.Probe(ctx)
	if err != nil {
		return nil, fmt.Errorf("cannot defragment it: %w", err)
	}
	for _, server := range servers {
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
	return space.LeaderLast(voters), nil
}

// awaitIdle surveys a cluster once none of its servers is connected but silent, as one is
// while its node defragments it. The compaction makes the nodes do that.
func (r *reclaimer) awaitIdle(ctx context.Context, conn *directory.Conn, progress io.Writer) []wire.Reply[wire.Report] {
	isBusy := func(s wire.Reply[wire.Report]) bool {
		return status.Code(s.Err) == codes.DeadlineExceeded && s.Conn != nil && s.Conn.GetState() == connectivity.Ready
	}
	announced := ""
	for deadline := time.Now().Add(rewriteTimeout); ; {
		asking, cancel := context.WithTimeout(ctx, r.clusters.Timeout())
		servers := conn.Survey(asking, wire.LongWait)
		cancel()
		i := slices.IndexFunc(servers, isBusy)
		if i < 0 || ctx.Err() != nil || time.Now().After(deadline) {
			return servers
		}
		if announced != servers[i].Endpoint {
			announced = servers[i].Endpoint
			fmt.Fprintf(progress, "Waiting for %s, which is busy.\n", announced)
		}
	}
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

// defragment defragments a server if that is worth its stall, and returns its status afterwards.
func (r *reclaimer) defragment(ctx context.Context, server wire.Reply[wire.Report]) (*pb.StatusResponse, error) {
	ctx, cancel := context.WithTimeout(ctx, rewriteTimeout)
	defer cancel()
	// The compaction has waited only for the server that took the call.
	if err := space.Settle(ctx, pb.NewKVClient(server.Conn)); err != nil {
		return nil, fmt.Errorf("cannot defragment %s: %w", server.Endpoint, rpctypes.Error(err))
	}
	_ = syncutil.FanOutAll(len(r.targets), func(i int) error { // The servers of other clusters may share its disk.
		r.awaitIdle(ctx, r.targets[i], io.Discard)
		return nil
	})
	maintenance := pb.NewMaintenanceClient(server.Conn)
	st, err := maintenance.Status(ctx, &pb.StatusRequest{})
	if err != nil || !r.isWorthIt(st) {
		return st, err
	}
	fmt.Fprintf(r.side, "Defragmenting %s.\n", server.Endpoint)
	if _, err := maintenance.Defragment(ctx, &pb.DefragmentRequest{}); err != nil {
		return nil, fmt.Errorf("cannot defragment %s: %w; check that its disk has room for a copy of %s",
			server.Endpoint, rpctypes.Error(err), size(st.DbSizeInUse))
	}
	return maintenance.Status(ctx, &pb.StatusRequest{})
}

// isWorthIt reports whether a tenth of a server's file is free, or it is short of space.
// Pages that are half empty count as in use, so it may shrink even if none are free.
func (r *reclaimer) isWorthIt(st *pb.StatusResponse) bool {
	if wire.Quota(st) == 0 && space.HasAlarm(st) {
		return true
	}
	return st.DbSize-st.DbSizeInUse >= st.DbSize/10 || !space.Fits(st) || member.SpaceLevelOf(st, r.reserve) > member.SpaceAvailable
}

// shortage says what to change if the cluster still refuses writes, or soon will again. The
// quota that it advises is half as much again as the cluster holds.
func (db *Database) shortage(compacted bool) error {
	const mebibyte = 1 << 20
	raise := fmt.Sprintf("give it `etcd-flags: {quota-backend-bytes: %d}` in the configuration file on every host "+
		"(without nodes, give etcd that flag), restart its servers one at a time, and run `metaetcd member reclaim` again",
		(db.After*3/2/mebibyte+1)*mebibyte)
	contents := "live keys"
	if !compacted {
		contents = "keys and their history"
	}
	switch {
	case db.Full || db.crowded:
		return fmt.Errorf("%s fill its quota: %s", contents, raise)
	case db.inReserve:
		return fmt.Errorf("%s reach its space reserve, so it refuses new keys: delete some, or %s", contents, raise)
	}
	return nil
}
