package metaetcd

import (
	"context"
	"errors"
	"fmt"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	"github.com/metaetcd/metaetcd/internal/bridge"
	"github.com/metaetcd/metaetcd/internal/clock"
	"github.com/metaetcd/metaetcd/internal/cluster/member"
	"github.com/metaetcd/metaetcd/internal/cluster/topology"
	"github.com/metaetcd/metaetcd/internal/engine"
	"github.com/metaetcd/metaetcd/internal/etcd/wire"
	"github.com/metaetcd/metaetcd/internal/service"
	"github.com/metaetcd/metaetcd/internal/syncutil"
	"github.com/metaetcd/metaetcd/internal/testutil/fakemeta"
)

// ErrUnknownOutcome is preserved even if closing the client caused it.
// ErrClosed would hide that the write may have committed.
func TestUnknownOutcomeStaysUnknown(t *testing.T) {
	e := &engine.Engine{Stopper: syncutil.NewStopper(t.Context())}
	e.Stopper.Stop(syncutil.ErrClosed)
	for _, cause := range []error{context.Canceled, status.Error(codes.Unavailable, "gone"), errors.New("anything"), ErrClosed} {
		err := grpcError(e.RequestError(t.Context(), fmt.Errorf("%w: %w", ErrUnknownOutcome, cause)))
		require.ErrorIs(t, err, ErrUnknownOutcome)
		require.Equal(t, codes.Unknown, status.Code(err))
		require.ErrorIs(t, grpcError(e.RequestError(t.Context(), context.Canceled)), ErrClosed)
	}
}

// errors.Is distinguishes every kind of TopologyError.
func TestTopologyErrorKindsAreDistinct(t *testing.T) {
	kinds := []error{
		ErrConfig, ErrSameCluster, ErrMissingMember, ErrUnknownMember, ErrRenamedMember, ErrSwappedMember, ErrForeignMember,
		ErrLostMember, ErrNotEmpty, ErrSlots, ErrSharding, ErrWrongCoordinator, ErrForeignCoordinator, ErrVersion, ErrMemberNumbers, ErrTopologyFormat,
	}
	for i, kind := range kinds {
		err := error(&TopologyError{Kind: kind, Member: "m"})
		for j, other := range kinds {
			require.Equal(t, i == j, errors.Is(err, other), "%v, %v", kind, other)
		}
	}
}

// errors.As finds each internal error under its public type and no other,
// however it is wrapped.
func TestInternalErrorsMatchPublicTypes(t *testing.T) {
	below := []error{
		&wire.Error{Member: "ash", Err: rpctypes.ErrGRPCNoSpace},
		&member.ForeignKeyError{Member: "birch", Key: []byte("k")},
		&topology.Error{Kind: topology.ErrLostMember, Member: "cedar", Want: "w", Got: "g"},
		&clock.WrongCoordinatorError{Want: 1, Got: 2},
		&clock.ForeignCoordinatorError{Key: []byte("k"), Cluster: 3},
	}
	found := func(err error) []error {
		as := make([]error, len(below))
		if e, ok := errors.AsType[*MemberError](err); ok {
			as[0] = e
		}
		if e, ok := errors.AsType[*ForeignKeyError](err); ok {
			as[1] = e
		}
		if e, ok := errors.AsType[*TopologyError](err); ok {
			as[2] = e
		}
		if e, ok := errors.AsType[*WrongCoordinatorError](err); ok {
			as[3] = e
		}
		if e, ok := errors.AsType[*ForeignCoordinatorError](err); ok {
			as[4] = e
		}
		return as
	}
	want := []error{
		&MemberError{Member: "ash", Err: rpctypes.ErrGRPCNoSpace},
		&ForeignKeyError{Member: "birch", Key: []byte("k")},
		&TopologyError{Kind: ErrLostMember, Member: "cedar", Want: "w", Got: "g"},
		&WrongCoordinatorError{Want: 1, Got: 2},
		&ForeignCoordinatorError{Key: []byte("k"), Cluster: 3},
	}
	for i, err := range below {
		for _, wrapped := range []error{err, fmt.Errorf("more: %w", err), errors.Join(errors.New("another"), err)} {
			for j, as := range found(publicError(wrapped)) {
				if i == j {
					require.Equal(t, want[i], as)
					require.EqualError(t, as, err.Error())
				} else {
					require.NoError(t, as)
				}
			}
		}
	}
	require.NoError(t, publicError(nil))
	require.ErrorIs(t, publicError(below[0]), rpctypes.ErrNoSpace, "the clientv3 form of etcd's error must match")
	require.Equal(t, codes.ResourceExhausted, status.Code(nameCluster(t.Context(), true, below[0])))
	var own *MemberError
	require.ErrorAs(t, nameCluster(t.Context(), true, fmt.Errorf("more: %w", below[0])), &own)
	require.Equal(t, below[0], nameCluster(t.Context(), false, below[0]), "code written for etcd compares errors with ==")
}

// One errors.Is finds a wrong coordinator, whether New or a request reports it.
func TestCoordinatorErrorsMatchTheirKinds(t *testing.T) {
	for _, c := range []struct{ internal, public, kind, other error }{
		{&clock.WrongCoordinatorError{}, &WrongCoordinatorError{}, ErrWrongCoordinator, ErrForeignCoordinator},
		{&clock.ForeignCoordinatorError{}, &ForeignCoordinatorError{}, ErrForeignCoordinator, ErrWrongCoordinator},
	} {
		ofRequest := func(err error) error { return serviceErrors{nameClusters: true}.OfRequest(t.Context(), err) }
		refused := wire.WithMember("", &wire.RefusedError{Cause: c.internal, Final: true})
		for _, err := range []error{c.public, publicError(c.internal), ofRequest(c.internal), ofRequest(refused)} {
			require.ErrorIs(t, err, c.kind)
			require.NotErrorIs(t, err, c.other)
		}
	}
}

// As with etcd, a caller whose context ends while it waits for a cluster gets
// the context's error.
func TestCanceledWaitReturnsContextError(t *testing.T) {
	ctx, cancel := context.WithCancel(t.Context())
	unavailable := wire.WithMember("ash", status.Error(codes.Unavailable, "connection refused"))
	returned := func(nameClusters bool, err error) error {
		return clientv3.ContextError(ctx, nameCluster(ctx, nameClusters, grpcError(err)))
	}
	require.NotErrorIs(t, returned(true, unavailable), context.Canceled)
	cancel()
	require.Equal(t, context.Canceled, returned(false, unavailable))
	require.ErrorIs(t, returned(true, unavailable), context.Canceled)
	require.ErrorContains(t, returned(true, unavailable), "ash")
	require.Equal(t, rpctypes.ErrNoSpace, returned(false, wire.WithMember("ash", rpctypes.ErrGRPCNoSpace)), "a cluster's response must take precedence")
}

// As in etcd, a rejected keep-alive fails with the reason.
func TestRejectedKeepAliveReturnsReason(t *testing.T) {
	fakemeta.Run(t, 1, func(t *testing.T, w fakemeta.World) {
		s := &service.Lease{Process: w.Process, Errors: serviceErrors{nameClusters: true}}
		leases := clientv3.NewLeaseFromLeaseClient(bridge.LeaseClient(s), nil, time.Second)
		defer func() { _ = leases.Close() }()
		w.Cluster.Clock.Set(func(context.Context, proto.Message, func() (proto.Message, error)) (proto.Message, error) {
			return nil, rpctypes.ErrGRPCPermissionDenied
		})
		ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
		defer cancel()
		_, err := leases.KeepAliveOnce(ctx, 7)
		require.ErrorIs(t, err, rpctypes.ErrPermissionDenied)
		require.ErrorAs(t, err, new(*MemberError))
	})
}
