package wire_test

import (
	"context"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/metaetcd/metaetcd/internal/etcd/wire"
	"github.com/metaetcd/metaetcd/internal/testutil/etcdfake"
)

// slowExaminer refuses every server, on evidence that arrives after the probe's response.
type slowExaminer struct{ prepared atomic.Bool }

func (*slowExaminer) Probe() *pb.RangeRequest { return &pb.RangeRequest{Key: []byte("id")} }

func (*slowExaminer) Check(*pb.RangeResponse) *wire.RefusedError { return nil }

func (e *slowExaminer) Prepare(context.Context) {
	time.Sleep(time.Millisecond)
	e.prepared.Store(true)
}

func (e *slowExaminer) Examine(context.Context, wire.ReadKey) (*wire.RefusedError, error) {
	if e.prepared.Load() {
		return &wire.RefusedError{Finding: "is behind"}, nil
	}
	return nil, nil
}

func TestExaminationWaitsForItsEvidence(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		cli, stop, err := etcdfake.New(1).Dial(nil)
		require.NoError(t, err)
		defer stop()
		_, err = wire.KVOf(cli, &slowExaminer{}).Range(t.Context(), &pb.RangeRequest{Key: []byte("k")})
		require.ErrorContains(t, err, "is behind")
	})
}
