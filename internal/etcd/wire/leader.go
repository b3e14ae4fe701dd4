package wire

import (
	"context"
	"errors"
	"time"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/grpc/metadata"
)

// NoLeaderAfter is how long a cluster must be unavailable before it counts as
// having no leader. etcd ends streams three to five election timeouts, of a
// second each, after a leader has failed.
const NoLeaderAfter = 5 * time.Second

// RequiresLeader reports whether the caller of a service has used
// clientv3.WithRequireLeader. ctx is the context of the service's handler.
func RequiresLeader(ctx context.Context) bool {
	values := metadata.ValueFromIncomingContext(ctx, rpctypes.MetadataRequireLeaderKey)
	return len(values) > 0 && values[0] == rpctypes.MetadataHasLeader
}

// SendsRequireLeader reports whether outgoing calls with ctx require a leader, as they do after
// clientv3.WithRequireLeader.
func SendsRequireLeader(ctx context.Context) bool {
	md, _ := metadata.FromOutgoingContext(ctx)
	return len(md.Get(rpctypes.MetadataRequireLeaderKey)) > 0
}

// withoutRequireLeader undoes clientv3.WithRequireLeader.
func withoutRequireLeader(ctx context.Context) context.Context {
	md, _ := metadata.FromOutgoingContext(ctx) // FromOutgoingContext returns a copy, which is safe to modify.
	md.Delete(rpctypes.MetadataRequireLeaderKey)
	return metadata.NewOutgoingContext(ctx, md)
}

// isNoLeader reports whether a server has rejected a call because it has no leader. It matches both
// the gRPC error and clientv3's version of it, which a call returns if the login before it was
// rejected.
func isNoLeader(err error) bool {
	return errors.Is(err, rpctypes.ErrGRPCNoLeader) || errors.Is(err, rpctypes.ErrNoLeader)
}
