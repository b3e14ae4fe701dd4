package maintenance

import (
	"cmp"
	"context"
	"fmt"
	"slices"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"go.uber.org/zap"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/metaetcd/metaetcd/internal/etcd/wire"
	"github.com/metaetcd/metaetcd/internal/syncutil"
)

// Alarm implements pb.MaintenanceServer. It presents the alarms of all clusters as
// this process's alarms, one for each type. Disarming with the ID of any process, or
// with 0, covers all clusters. The ID of a server within a cluster covers that server.
//
// A response cannot name a cluster that was skipped, and an error cannot carry
// the alarms of the others, which clientv3 must list before it can disarm them.
// So the call fails only if its response would claim that no alarm is left.
func (s *Service) Alarm(ctx context.Context, r *pb.AlarmRequest) (*pb.AlarmResponse, error) {
	if r.Action == pb.AlarmRequest_ACTIVATE {
		return nil, status.Error(codes.Unimplemented, "metaetcd: alarms are raised by the members themselves")
	}
	if r.Action != pb.AlarmRequest_GET && r.Action != pb.AlarmRequest_DEACTIVATE {
		return nil, status.Errorf(codes.InvalidArgument, "metaetcd: unknown alarm action %d", r.Action)
	}
	if err := s.Err(); err != nil {
		return nil, err
	}
	h := s.Header(ctx)
	resp := &pb.AlarmResponse{Header: h}
	id := h.MemberId
	if r.Action == pb.AlarmRequest_DEACTIVATE && r.MemberID != 0 {
		id = r.MemberID
	}
	var types []pb.AlarmType
	var problems []string
	stillArmed := false
	for _, found := range syncutil.OnEach(s.Clusters(), func(c Cluster) clusterAlarms { return s.alarmsOf(ctx, c, r) }) {
		types = append(types, found.types...)
		problems = append(problems, found.problems...)
		stillArmed = stillArmed || found.stillArmed
	}
	slices.Sort(types)
	for _, alarm := range slices.Compact(types) {
		resp.Alarms = append(resp.Alarms, &pb.AlarmMember{MemberID: id, Alarm: alarm})
	}
	if len(problems) > 0 {
		s.Logger.Warn("skipped the alarms of a cluster", zap.Strings("problems", problems))
		disarmsAll := r.Action == pb.AlarmRequest_DEACTIVATE && r.MemberID == 0
		if disarmsAll || stillArmed || len(resp.Alarms) == 0 {
			return nil, Incomplete("the other clusters have no such alarm now, but these were skipped", problems)
		}
	}
	return resp, nil
}

type clusterAlarms struct {
	types    []pb.AlarmType // of the alarms that were listed or disarmed
	problems []string
	// stillArmed says that the cluster has listed an alarm, and then failed to disarm it.
	stillArmed bool
}

// alarmTimeout limits the requests to a cluster that has just had a leader. Listing
// the alarms takes a commit, and so does disarming each.
const alarmTimeout = 2 * wire.CommitTimeout

func (s *Service) alarmsOf(ctx context.Context, c Cluster, r *pb.AlarmRequest) (found clusterAlarms) {
	if replies := c.Survey(ctx, wire.ShortWait); !HasLeader(replies) { // alarms go through raft
		for _, reply := range replies {
			found.problems = append(found.problems, c.Problem(reply.Endpoint, cmp.Or(reply.Err, rpctypes.ErrNoLeader)))
		}
		return found
	}
	ctx, cancel := context.WithTimeout(ctx, alarmTimeout)
	defer cancel()
	listed, err := c.Servers.Alarm(ctx, &pb.AlarmRequest{Action: pb.AlarmRequest_GET})
	for _, a := range listed.GetAlarms() {
		if !covers(r, a) {
			continue
		}
		if r.Action == pb.AlarmRequest_DEACTIVATE {
			s.Logger.Info("disarming an alarm", zap.Stringer("cluster", c), zap.Stringer("alarm", a.Alarm))
			if _, err = c.Servers.Alarm(ctx, &pb.AlarmRequest{Action: r.Action, MemberID: a.MemberID, Alarm: a.Alarm}); err != nil {
				found.stillArmed = true
				break
			}
		}
		found.types = append(found.types, a.Alarm)
	}
	if err != nil {
		found.problems = []string{fmt.Sprintf("%s: %v", c, wire.Plain(err))}
	}
	return found
}

// covers reports whether a request applies to the alarm of a server. As in etcd, a list
// ignores the request's member ID.
func covers(r *pb.AlarmRequest, a *pb.AlarmMember) bool {
	if r.Alarm != pb.AlarmType_NONE && r.Alarm != a.Alarm {
		return false
	}
	return r.Action == pb.AlarmRequest_GET || r.MemberID == 0 || isProcess(r.MemberID) || r.MemberID == a.MemberID
}
