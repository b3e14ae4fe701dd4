package maintenance

import (
	"context"
	"fmt"
	"math"
	"slices"
	"strings"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/metaetcd/metaetcd/internal/etcd/wire"
)

// Cluster is the coordinator or a member, with connections to its servers.
type Cluster struct {
	Member  string // empty for the coordinator
	Servers *wire.Servers
}

// String names the cluster in messages.
func (c Cluster) String() string {
	if c.Member == "" {
		return "coordinator"
	}
	return "member " + c.Member
}

// surveyTimeout limits the wait for a cluster of which no server responds. It is
// below the timeouts of etcd's clients, which then get the others' results.
const surveyTimeout = 2 * time.Second

// Survey asks the cluster's servers for their status.
func (c Cluster) Survey(ctx context.Context, patience time.Duration) []wire.Reply[wire.Report] {
	ctx, cancel := context.WithTimeout(ctx, surveyTimeout)
	defer cancel()
	return c.Servers.Survey(ctx, patience)
}

// Problem names one of the cluster's servers, and what is wrong with it.
func (c Cluster) Problem(endpoint string, err error) string {
	return fmt.Sprintf("%s: %s: %v", c, endpoint, wire.Plain(err))
}

// Incomplete returns the error of a call that has done what it could. Its code
// keeps clientv3 from retrying, which would end in a timeout that names nothing.
func Incomplete(what string, problems []string) error {
	return status.Errorf(codes.FailedPrecondition, "metaetcd: %s: %s", what, strings.Join(problems, "; "))
}

// HasLeader reports whether any of a cluster's servers has a leader.
func HasLeader(replies []wire.Reply[wire.Report]) bool {
	return slices.ContainsFunc(replies, func(r wire.Reply[wire.Report]) bool { return r.Value.HasLeader })
}

// Space is the size and the quota of a database, in bytes. Zero means unknown.
type Space struct{ Size, InUse, Quota int64 }

// SpaceOf returns a cluster's largest size and smallest quota, because the first
// server to be full raises the alarm for all.
func SpaceOf(replies []wire.Reply[wire.Report]) (s Space) {
	for _, r := range replies {
		st := r.Value.Status
		s.Size, s.InUse = max(s.Size, st.GetDbSize()), max(s.InUse, st.GetDbSizeInUse())
		if quota := wire.Quota(st); quota > 0 && (s.Quota == 0 || quota < s.Quota) {
			s.Quota = quota
		}
	}
	return s
}

// Combine returns the space of a meta cluster. Size is the sum of the members' sizes. Sums
// would hide that one member is nearly full, so the other two fields follow the worst:
//
//   - Size by Quota is the highest such ratio of any member. Quota is 0 if any member's is.
//   - InUse is the sum, or more if InUse by Quota would be below the ratio of a member.
//
// For example, sizes of 90 and 10 with quotas of 100 each give a size of 100 and a quota of 111.
func Combine(members []Space) (total Space) {
	for _, m := range members {
		total.Size += m.Size
		total.InUse += m.InUse
	}
	if total.Size == 0 || slices.ContainsFunc(members, func(m Space) bool { return m.Quota == 0 }) {
		return total
	}
	var size, inUse float64 // the highest shares of a quota
	for _, m := range members {
		size = max(size, float64(m.Size)/float64(m.Quota))
		inUse = max(inUse, float64(m.InUse)/float64(m.Quota))
	}
	quota := float64(total.Size) / size
	total.Quota = int64(math.Round(quota))
	total.InUse = max(total.InUse, int64(math.Round(inUse*quota)))
	return total
}

// responds reports whether any of a cluster's servers has responded.
func responds(replies []wire.Reply[wire.Report]) bool {
	return slices.ContainsFunc(replies, func(r wire.Reply[wire.Report]) bool { return r.Err == nil })
}
