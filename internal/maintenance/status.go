package maintenance

import (
	"cmp"
	"context"
	"fmt"
	"slices"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"go.etcd.io/etcd/api/v3/version"

	"github.com/metaetcd/metaetcd/internal/etcd/wire"
	"github.com/metaetcd/metaetcd/internal/syncutil"
)

// Status implements pb.MaintenanceServer. Sizes are summed over the members.
// Errors lists the problems of each cluster, prefixed with its name.
//
// The response has the version of etcd that metaetcd behaves like, whatever the
// members run. Clients choose features by that version. For example, Kubernetes
// decides whether to serve consistent lists from its watch cache.
func (s *Service) Status(ctx context.Context, _ *pb.StatusRequest) (*pb.StatusResponse, error) {
	clusters := s.Clusters()
	found := syncutil.OnEach(clusters, func(c Cluster) clusterStatus { return c.status(ctx) })
	if err := s.Err(); err != nil {
		return nil, err
	}
	h := s.Header(ctx)
	resp := &pb.StatusResponse{
		Header: h, Version: version.Version, StorageVersion: version.Cluster(version.Version) + ".0",
		RaftTerm: h.RaftTerm, RaftIndex: uint64(h.Revision), RaftAppliedIndex: uint64(h.Revision),
		DowngradeInfo: &pb.DowngradeInfo{},
	}
	noQuota := false // a member has none, or does not report it
	for i, st := range found {
		resp.Errors = append(resp.Errors, st.problems...)
		if clusters[i].Member != "" {
			resp.DbSize += st.Size
			resp.DbSizeInUse += st.InUse
			resp.DbSizeQuota += st.Quota
			noQuota = noQuota || st.Quota == 0
		}
	}
	if !slices.ContainsFunc(found, func(st clusterStatus) bool { return st.responds }) {
		return nil, Incomplete("no etcd server responds", resp.Errors)
	}
	if found[0].hasLeader && slices.ContainsFunc(found[1:], func(st clusterStatus) bool { return st.hasLeader }) {
		resp.Leader = h.MemberId
	}
	if noQuota { // The sum of the others could be below the size.
		resp.DbSizeQuota = 0
	}
	// etcdctl divides by the size, which is unknown if no member has responded.
	resp.DbSize = max(resp.DbSize, 1)
	return resp, nil
}

type clusterStatus struct {
	Space
	responds  bool
	hasLeader bool
	problems  []string
}

func (c Cluster) status(ctx context.Context) clusterStatus {
	replies := c.Survey(ctx, wire.Briefly)
	st := clusterStatus{Space: SpaceOf(replies), responds: responds(replies), hasLeader: HasLeader(replies)}
	var alarms []string
	restricted := false
	for _, r := range replies {
		if !r.Value.HasLeader {
			st.problems = append(st.problems, c.Problem(r.Endpoint, cmp.Or(r.Err, rpctypes.ErrNoLeader)))
		}
		if r.Value.HasLeader == st.hasLeader { // a server that is cut off from the others has outdated alarms
			alarms = append(alarms, r.Value.Status.GetErrors()...)
			restricted = restricted || (st.hasLeader && r.Value.Status == nil)
		}
	}
	if restricted {
		ctx, cancel := context.WithTimeout(ctx, surveyTimeout)
		defer cancel()
		alarms = append(alarms, c.Servers.RestrictedAlarms(ctx)...)
	}
	slices.Sort(alarms)
	for _, alarm := range slices.Compact(alarms) {
		if alarm != rpctypes.ErrNoLeader.Error() {
			st.problems = append(st.problems, fmt.Sprintf("%s: %s", c, alarm))
		}
	}
	return st
}
