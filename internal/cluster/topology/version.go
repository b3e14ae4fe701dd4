package topology

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"

	"github.com/metaetcd/metaetcd/internal/etcd/request"
	"github.com/metaetcd/metaetcd/internal/etcd/wire"
)

// Version returns the version of an etcd cluster's servers, or an empty string
// if they do not disclose it.
type Version func(context.Context) (string, error)

// minVersion is the oldest supported version of etcd. Older ones were never
// tested.
var minVersion = struct{ major, minor int }{3, 5}

// directTimeout limits the search for a proxy. One that escapes it shows in the
// member's stream.
const directTimeout = time.Second

// CheckSupported returns an *Error if an etcd cannot be a member.
func CheckSupported(ctx context.Context, m Member) error {
	if err := requireSupported(ctx, m); err != nil {
		return err
	}
	_, err := m.KV.Txn(ctx,
		&pb.TxnRequest{Compare: slices.Repeat([]*pb.Compare{request.Absent(anyKey, nil)}, MinTxnOps)})
	if errors.Is(err, rpctypes.ErrGRPCTooManyOps) {
		return &Error{Kind: ErrConfig, Member: m.Name, Got: fmt.Sprintf("its --max-txn-ops is below %d", MinTxnOps)}
	}
	return wire.WithMember(m.Name, err)
}

// requireSupported rejects a member that is too old, or behind etcd's gRPC proxy.
func requireSupported(ctx context.Context, m Member) error {
	if err := requireVersion(ctx, m.Name, m.Version); err != nil || m.CheckDirect == nil {
		return err
	}
	ctx, cancel := context.WithTimeout(ctx, directTimeout)
	defer cancel()
	if err := m.CheckDirect(ctx); errors.Is(err, wire.ErrProxy) {
		return &Error{Kind: ErrConfig, Member: m.Name, Got: err.Error()}
	}
	return nil
}

// requireVersion rejects an etcd cluster that is too old. member is empty for
// the coordinator.
func requireVersion(ctx context.Context, member string, version Version) error {
	if version == nil {
		return nil
	}
	ctx, cancel := context.WithTimeout(ctx, rpcTimeout)
	defer cancel()
	got, err := version(ctx)
	if err != nil {
		return wire.WithMember(member, err)
	}
	// Accept a version that is undisclosed or cannot be parsed.
	var major, minor int
	if _, err := fmt.Sscanf(got, "%d.%d", &major, &minor); err != nil {
		return nil
	}
	if major > minVersion.major || major == minVersion.major && minor >= minVersion.minor {
		return nil
	}
	return &Error{
		Kind:   ErrVersion,
		Member: member,
		Want:   fmt.Sprintf("%d.%d or later", minVersion.major, minVersion.minor),
		Got:    got,
	}
}
