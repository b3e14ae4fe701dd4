package wire_test

import (
	"context"
	"errors"
	"fmt"
	"testing"

	"github.com/stretchr/testify/require"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/metaetcd/metaetcd/internal/etcd/wire"
)

func TestNamedErrors(t *testing.T) {
	require.NoError(t, wire.WithMember("a", nil))
	err := wire.WithMember("a", rpctypes.ErrGRPCNoSpace)
	var e *wire.Error
	require.ErrorAs(t, err, &e)
	require.Equal(t, "a", e.Member)
	require.EqualError(t, err, "metaetcd: member a: etcdserver: mvcc: database space exceeded")
	require.ErrorIs(t, err, rpctypes.ErrGRPCNoSpace, "as on the wire")
	require.ErrorIs(t, err, rpctypes.ErrNoSpace, "as clientv3 returns it")
	require.NotErrorIs(t, err, rpctypes.ErrTooManyOps)
	require.Equal(t, codes.ResourceExhausted, status.Code(err))
	require.Equal(t, rpctypes.ErrNoSpace, rpctypes.Error(err), "clientv3 must recognize etcd's error")
	require.Equal(t, err, wire.WithMember("b", err), "the first name stays")
	require.Equal(t, codes.ResourceExhausted, status.Code(fmt.Errorf("more: %w", err)))

	err = wire.WithMember("", rpctypes.ErrGRPCPermissionDenied)
	require.ErrorContains(t, err, "metaetcd: coordinator: etcdserver: permission denied (the user")
	require.ErrorContains(t, err, "readwrite on all keys")

	own := errors.New("odd")
	err = wire.WithMember("a", own)
	require.ErrorIs(t, err, own)
	require.EqualError(t, err, "metaetcd: member a: odd")
	require.False(t, errors.As(err, &e), "not a cluster's response")
	require.ErrorIs(t, wire.WithMember("a", context.Canceled), context.Canceled)
}
