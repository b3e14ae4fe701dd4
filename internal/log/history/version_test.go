package history

import (
	"context"
	"testing"

	"github.com/stretchr/testify/require"
	"go.etcd.io/etcd/api/v3/mvccpb"

	"github.com/metaetcd/metaetcd/internal/format"
)

// withTopology is a member whose only key is a topology record.
type withTopology struct {
	Member
	record []byte
}

func (m withTopology) Point(context.Context, int64, []byte) (*mvccpb.KeyValue, error) {
	return &mvccpb.KeyValue{Value: m.record}, nil
}

func TestOnlyALaterVersionOvertakesAReader(t *testing.T) {
	first := format.TopologyRecord{Format: format.TopologyFormat, Member: "a", Members: []format.TopologyMember{{Number: 1, Name: "a"}}, Compacted: 1, Slots: 8}
	later := first
	later.Format, later.Resharding = format.TopologyFormatResharded, &format.Resharding{Version: 2, LayoutFormat: first.Format}
	h := &History{cfg: Config{Version: 1, Compacted: func() int64 { return 0 }}}
	for record, want := range map[string]bool{string(first.Encode()): true, `{"format":1}`: true, string(later.Encode()): false} {
		ok, err := (&memberHistory{Member: withTopology{record: []byte(record)}, h: h}).inVersion(t.Context(), 5, 5)
		require.Equal(t, want, ok, record)
		require.Equal(t, want, err == nil, record)
	}
}
