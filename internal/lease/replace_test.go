package lease

import (
	"testing"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/metaetcd/metaetcd/internal/format"
	"github.com/metaetcd/metaetcd/internal/testutil/etcdfake"
)

func TestCensusEndsOnlyGrantsThatHaveEnded(t *testing.T) {
	coordinator, a, b := etcdfake.New(1), etcdfake.New(2), etcdfake.New(3)
	record := func(grant int64, dead bool) []byte { return format.LeaseRecord{Grant: grant, Dead: dead}.Encode() }
	etcdfake.Seed(t, coordinator, sentinelKey(1), record(10, false)) // The survivors missed its grant.
	etcdfake.Seed(t, a, format.LeaseKey(2), record(20, false))       // It is being reaped.
	etcdfake.Seed(t, b, format.LeaseKey(2), record(20, true))
	etcdfake.Seed(t, a, format.LeaseKey(3), record(30, true)) // It has been granted again.
	etcdfake.Seed(t, b, format.LeaseKey(3), record(31, false))
	etcdfake.Seed(t, a, format.LeaseKey(4), record(40, true))
	kv := func(s *etcdfake.Server) pb.KVClient {
		cli, stop, err := s.Dial(nil)
		require.NoError(t, err)
		t.Cleanup(stop)
		return pb.NewKVClient(cli.ActiveConnection())
	}
	c, err := TakeCensus(t.Context(), kv(coordinator), map[string]pb.KVClient{"a": kv(a), "b": kv(b)})
	require.NoError(t, err)

	for grant, ended := range map[int64]bool{10: false, 11: true, 20: true, 30: true, 31: false, 41: false, 50: false} {
		require.Equal(t, ended, c.Ended(grant/10, grant), "grant %d", grant)
	}
	require.Equal(t, record(10, false), c.RecordOf(1).Encode())
	require.True(t, c.RecordOf(5).Dead)
}
