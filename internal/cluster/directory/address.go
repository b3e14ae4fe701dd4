package directory

import (
	"context"
	"fmt"
	"net"
	"net/url"
	"slices"
	"strings"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.uber.org/zap"

	"github.com/metaetcd/metaetcd/internal/cluster/topology"
	"github.com/metaetcd/metaetcd/internal/etcd/wire"
	"github.com/metaetcd/metaetcd/internal/format"
)

// This file decides which endpoints are recorded for a member.

// Address returns the endpoints that a later version should record for a member that
// responds. Those are the recorded ones, unless they no longer lead to it. A tunnel to
// this host does not replace them: they may only be out of this host's reach.
func (d *Directory) Address(ctx context.Context, t format.TopologyRecord, name string) []string {
	recorded, conn := t.State().Endpoints[name], d.Known(t, name)
	if conn == nil {
		return recorded
	}
	own := conn.Endpoints()
	if len(recorded) == 0 || slices.Equal(own, recorded) {
		return own
	}
	tunneled := slices.ContainsFunc(own, IsLocal) && !slices.ContainsFunc(recorded, IsLocal)
	if tunneled || d.cfg.Dial == nil || d.atRecorded(ctx, t, name) != nil {
		return recorded
	}
	return own
}

// newAddressTimeout is how long a member's new endpoints may take to respond. A wrong
// one should fail quickly.
const newAddressTimeout = 5 * time.Second

// CheckAddress fails unless most endpoints of m's client lead to the member, and
// none to another etcd.
func (d *Directory) CheckAddress(ctx context.Context, t format.TopologyRecord, m Member) error {
	named := Named(t, m.Name)
	if named.Number == 0 {
		return &topology.Error{
			Kind:   topology.ErrUnknownMember,
			Member: m.Name,
			Want:   fmt.Sprintf("one of %q", t.Layout().Names()),
		}
	}
	id := topology.IdentityOf(t, named)
	old := d.atRecorded(ctx, t, m.Name)
	ctx, cancel := context.WithTimeout(ctx, newAddressTimeout)
	defer cancel()
	replies, err := wire.Identify(ctx, m.Client, id)
	if err != nil {
		return wire.WithMember(m.Name, err)
	}
	if skipped := wire.Failures(replies); skipped != nil {
		d.cfg.Logger.Warn("recording endpoints that could not be checked", zap.String("member", m.Name), zap.Error(skipped))
	}
	for _, r := range replies {
		// A restored snapshot has the member's identity too.
		if old != nil && r.Err == nil && (r.Value.GetClusterId() != old.ClusterId || r.Value.GetRevision() < old.Revision) {
			return &topology.Error{
				Kind:   topology.ErrConfig,
				Member: m.Name,
				Got:    "the new endpoints lead to a copy of its data: it still runs at the recorded ones",
			}
		}
	}
	return nil
}

// atRecorded returns the header of a response from a member's recorded endpoints, or
// nil if the member is not there.
func (d *Directory) atRecorded(ctx context.Context, t format.TopologyRecord, name string) *pb.ResponseHeader {
	if len(t.State().Endpoints[name]) == 0 {
		return nil
	}
	ctx, cancel := context.WithTimeout(ctx, Grace)
	defer cancel()
	conn, err := d.Recorded(ctx, t, name)
	if err != nil {
		return nil
	}
	header, _ := conn.Probe(ctx)
	return header
}

// IsLocal reports whether an endpoint leads to whichever host dials it.
func IsLocal(endpoint string) bool {
	if strings.HasPrefix(endpoint, "unix:") || strings.HasPrefix(endpoint, "unixs:") {
		return true
	}
	u, err := url.Parse(endpoint)
	if err != nil {
		return false
	}
	ip := net.ParseIP(u.Hostname())
	return strings.EqualFold(u.Hostname(), "localhost") || ip.IsLoopback() || ip.IsUnspecified()
}
