package upgrade

import (
	"context"
	"errors"
	"io"
	"path/filepath"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/protobuf/proto"

	"github.com/metaetcd/metaetcd/internal/format"
	"github.com/metaetcd/metaetcd/internal/testutil/etcdfake"
)

// A failure before the spool is sealed says that the meta cluster is closed if
// this run or an earlier one has frozen a member.
func TestErrorSaysWhetherTheClusterIsClosed(t *testing.T) {
	for name, c := range map[string]struct {
		phase      phase
		failFrozen bool // requests fail only once this run has frozen the member
		want       string
	}{
		"before freezing":   {original, false, "no key was changed"},
		"after freezing":    {original, true, "stays closed"},
		"frozen by another": {frozen, false, "stays closed"},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				s, topology, broken := etcdfake.New(1), []byte(`{"format":1}`), errors.New("broken")
				s.KeepHistory()
				etcdfake.Seed(t, s, format.KeyTopology, topology)
				etcdfake.Seed(t, s, format.KeyFence, format.Pair(1, 0))
				kv := s.Client(func(_ context.Context, _ proto.Message, do func() (proto.Message, error)) (proto.Message, error) {
					if !c.failFrozen || s.Get(keyProgress) != nil {
						return nil, broken
					}
					return do()
				})
				_, err := s.Client(nil).Compact(t.Context(), &pb.CompactionRequest{Revision: s.Revision()})
				require.NoError(t, err)
				u := &upgrade{members: []*member{{cluster: newCluster("m", kv, time.Minute), phase: c.phase, rev: s.Revision(), rawTopology: topology}}}

				err = u.run(t.Context(), filepath.Join(t.TempDir(), "spool"), io.Discard)
				require.ErrorIs(t, err, broken)
				require.ErrorContains(t, err, c.want)
				require.ErrorContains(t, err, "run `metaetcd upgrade` again")
			})
		})
	}
}
