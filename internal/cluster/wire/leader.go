package wire

import (
	"context"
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
