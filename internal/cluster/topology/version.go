package topology

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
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

// directTimeout limits the search for a proxy. A proxy that is not found in this time
// is detected later, by the member's watch stream.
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

// supportCheck is requireSupported for a member of an opener.
type supportCheck func(ctx context.Context, member int) error

// checkSupportAhead starts requireSupported for all members, so that they connect and
// respond while the coordinator is inspected. The inspection may take long, so the
// returned function repeats a check that has failed meanwhile. A serving process
// checks a member's version only after its identity; see identifyMember.
func (o *opener) checkSupportAhead(ctx context.Context) (_ supportCheck, stop func()) {
	if o.serving != 0 {
		return func(context.Context, int) error { return nil }, func() {}
	}
	ctx, cancel := context.WithCancel(ctx)
	var checking sync.WaitGroup
	results := make([]chan error, len(o.members))
	for i, m := range o.members {
		results[i] = make(chan error, 1)
		checking.Go(func() { results[i] <- requireSupported(ctx, m) })
	}
	check := func(ctx context.Context, i int) error {
		defer context.AfterFunc(ctx, cancel)()
		finished := len(results[i]) > 0
		err := <-results[i]
		if err != nil && finished {
			return requireSupported(ctx, o.members[i])
		}
		return err
	}
	return check, func() {
		cancel()
		checking.Wait()
	}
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
