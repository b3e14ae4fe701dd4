// Package space has the helpers with which the commands deal with an etcd that has
// reached its quota, or a disk that is full. For example, it detects and disarms the
// alarm NOSPACE, and orders a cluster's servers for defragmentation.
package space

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/metaetcd/metaetcd"
	"github.com/metaetcd/metaetcd/internal/etcd/request"
	"github.com/metaetcd/metaetcd/internal/etcd/wire"
	"github.com/metaetcd/metaetcd/internal/format"
	"github.com/metaetcd/metaetcd/internal/runbook"
	"github.com/metaetcd/metaetcd/internal/syncutil"
)

const command = "`metaetcd member reclaim`"

// Remedy is the advice in every message about a full cluster.
var Remedy = "run " + command + runbook.MemberFull.See()

// fitPercent is the part of its quota below which a database has room to go on.
const fitPercent = 97

// Fits reports whether a server's file is far enough below its quota that the alarm
// NOSPACE would not return at once. It is true if the server reports no quota.
func Fits(st *pb.StatusResponse) bool {
	quota := wire.Quota(st)
	return quota <= 0 || st.DbSize < quota/100*fitPercent
}

// IsAlarm reports whether one of the errors in a server's status is the alarm NOSPACE.
func IsAlarm(text string) bool { return strings.Contains(text, pb.AlarmType_NOSPACE.String()) }

// HasAlarm reports whether a server knows of the alarm NOSPACE in its cluster.
func HasAlarm(st *pb.StatusResponse) bool { return slices.ContainsFunc(st.GetErrors(), IsAlarm) }

// Disarm clears the alarms NOSPACE of a cluster, and leaves any other.
func Disarm(ctx context.Context, cluster pb.MaintenanceClient) error {
	listed, err := cluster.Alarm(ctx, &pb.AlarmRequest{Action: pb.AlarmRequest_GET})
	if err != nil {
		return err
	}
	for _, a := range listed.Alarms {
		if a.Alarm != pb.AlarmType_NOSPACE {
			continue
		}
		if _, err := cluster.Alarm(ctx, &pb.AlarmRequest{Action: pb.AlarmRequest_DEACTIVATE, MemberID: a.MemberID, Alarm: a.Alarm}); err != nil {
			return err
		}
	}
	return nil
}

// settleCommits is how many commits etcd needs before it counts freed pages as free.
const settleCommits = 3

// Settle waits until one server has finished its compactions, and makes its status
// show what they have freed. The status changes only with backend commits, and a full
// etcd makes none by itself.
//
// A physical compaction waits for the earlier ones and then commits, even if it discards
// nothing and fails with ErrCompacted.
func Settle(ctx context.Context, server pb.KVClient) error {
	for range settleCommits {
		_, err := server.Compact(ctx, &pb.CompactionRequest{Revision: -1, Physical: true})
		if err != nil && !errors.Is(err, rpctypes.ErrGRPCCompacted) {
			return err
		}
	}
	return nil
}

// TryPut returns the error with which a cluster refuses puts, or nil. It writes no key.
// If a file has outgrown its quota, it raises the alarm, as the next write would.
func TryPut(ctx context.Context, cluster *clientv3.Client) error {
	_, err := wire.KV(cluster).Txn(clientv3.WithRequireLeader(ctx), request.TrialPut(format.KeyFence))
	return err
}

// IsRefusal reports whether a cluster has refused a request for lack of space.
func IsRefusal(err error) bool {
	return errors.Is(err, rpctypes.ErrGRPCNoSpace) || errors.Is(err, rpctypes.ErrNoSpace)
}

// Advise adds Remedy to a refusal that does not name it yet. It returns other errors unchanged.
func Advise(err error) error {
	if IsRefusal(err) && !strings.Contains(err.Error(), command) {
		return fmt.Errorf("%w; to free space, %s", err, Remedy)
	}
	return err
}

// FullError names the members that are full.
type FullError struct{ Members []string }

func (e *FullError) Error() string {
	if len(e.Members) == 1 {
		return fmt.Sprintf("member %s is full", e.Members[0])
	}
	return fmt.Sprintf("members %s are full", strings.Join(e.Members, ", "))
}

// CheckMembers returns nil if all members accept puts, and a *FullError if any is full.
func CheckMembers(ctx context.Context, members []metaetcd.Member) error {
	refusals := make([]error, len(members))
	err := syncutil.FanOutAll(len(members), func(i int) error {
		refusals[i] = TryPut(ctx, members[i].Client)
		return wire.WithMember(members[i].Name, refusals[i])
	})
	var full []string
	for i, m := range members {
		if IsRefusal(refusals[i]) {
			full = append(full, m.Name)
		}
	}
	if len(full) > 0 {
		return &FullError{Members: full}
	}
	return err
}

// LeaderLast returns a cluster's servers in the order for defragmenting them. The
// leader's turn stalls all writes, so it comes once the followers have succeeded.
//
// The caller must stop at a server that fails. The next would probably fail alike,
// and two failed servers can cost the quorum.
func LeaderLast(servers []wire.Reply[wire.Report]) []wire.Reply[wire.Report] {
	var followers, leaders []wire.Reply[wire.Report]
	for _, s := range servers {
		if st := s.Value.Status; st.GetLeader() != 0 && st.Leader == st.Header.GetMemberId() {
			leaders = append(leaders, s)
		} else {
			followers = append(followers, s)
		}
	}
	return append(followers, leaders...)
}
