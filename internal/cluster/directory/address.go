package directory

import (
	"context"
	"net"
	"net/url"
	"slices"
	"strings"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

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
