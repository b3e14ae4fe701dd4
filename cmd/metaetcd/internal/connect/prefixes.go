package connect

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/metaetcd/metaetcd/cmd/metaetcd/internal/cli"
	"github.com/metaetcd/metaetcd/internal/etcd/wire"
	"github.com/metaetcd/metaetcd/internal/format"
)

// This file handles imports from several etcds, and keeps them out of one flag.

// parsePrefixes sets s.further. Prefixes with the same source share an element.
func (s *Source) parsePrefixes() error {
	var seen []string
	s.further = nil
	for _, text := range s.prefixFlags {
		prefix, from, _ := strings.Cut(text, "=")
		switch {
		case strings.Contains(text, "#") && from == "":
			return cli.Usagef("--from-prefix takes a prefix of keys, not a resource: " +
				"for the override /events#URL, give /registry/events/=URL")
		case prefix == "" || from == "":
			return cli.Usagef("--from-prefix: want PREFIX=URL[,URL…] or PREFIX=FILE, " +
				"as in /registry/events/=http://10.0.0.4:2379")
		case slices.Contains(seen, prefix):
			return cli.Usagef("--from-prefix: %.200q is given twice", prefix)
		}
		seen = append(seen, prefix)
		p := &Source{from: []string{from}, flag: fmt.Sprintf("--from-prefix %.200q", prefix)}
		if p.File() == "" {
			// --etcd-servers-overrides has semicolons.
			p.cluster.Endpoints = []string{strings.ReplaceAll(from, ";", ",")}
			if err := p.cluster.ResolveOutside(s.cluster.Credentials); err != nil {
				return cli.Usagef("%s: %w", p.flag, err)
			}
		}
		if p.sameAs(s) {
			return cli.Usagef("%s names the source of --from, which supplies all other keys anyway", p.flag)
		}
		if i := slices.IndexFunc(s.further, p.sameAs); i >= 0 {
			p = s.further[i]
		} else {
			s.further = append(s.further, p)
		}
		p.Prefixes = append(p.Prefixes, prefix)
	}
	return nil
}

// sameAs reports whether two sources have the same path, or a common endpoint.
func (s *Source) sameAs(o *Source) bool {
	return s.File() != "" && s.File() == o.File() || slices.ContainsFunc(s.cluster.Endpoints, func(url string) bool {
		return slices.Contains(o.cluster.Endpoints, url)
	})
}

// All returns s and the sources of --from-prefix. Call Check first.
func (s *Source) All() []*Source { return append([]*Source{s}, s.further...) }

// endpointTimeout is how long checkOneCluster waits for each endpoint.
const endpointTimeout = 2 * time.Second

// anySource is a wire.Identity that every etcd and `metaetcd serve` has.
type anySource struct{}

func (anySource) Probe() *pb.RangeRequest {
	return &pb.RangeRequest{Key: []byte(format.FirstUserKey), KeysOnly: true}
}

func (anySource) Check(*pb.RangeResponse) *wire.RefusedError { return nil }

// checkOneCluster fails if two endpoints that respond belong to different etcds.
// Those with the same flags have the same cluster ID, but their revisions differ: in
// one cluster, a read never has a lower one than any read before it.
func (s *Source) checkOneCluster(ctx context.Context, client *clientv3.Client) error {
	if len(s.cluster.Endpoints) == 1 {
		return nil
	}
	ask := func() []wire.Reply[*pb.ResponseHeader] {
		ctx, cancel := context.WithTimeout(ctx, endpointTimeout)
		defer cancel()
		replies, _ := wire.Identify(ctx, client, anySource{}) // one server is enough
		return slices.DeleteFunc(replies, func(r wire.Reply[*pb.ResponseHeader]) bool { return r.Err != nil })
	}
	first := ask()
	for _, now := range ask() {
		for _, before := range first {
			a, b := now.Value, before.Value
			if now.Endpoint != before.Endpoint && (a.ClusterId != b.ClusterId || a.Revision < b.Revision) {
				return fmt.Errorf("its endpoints belong to different etcds: %s is the cluster %x at revision %d, and %s "+
					"is %x at revision %d; name the main one with --from, and each other with --from-prefix PREFIX=URL",
					now.Endpoint, a.ClusterId, a.Revision, before.Endpoint, b.ClusterId, b.Revision)
			}
		}
	}
	return nil
}
