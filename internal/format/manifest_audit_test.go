package format

import (
	"testing"

	"github.com/stretchr/testify/require"
	"go.etcd.io/etcd/api/v3/mvccpb"
)

func TestClockAuditReportsTheRevisionThatCausesAFault(t *testing.T) {
	type revision struct {
		epoch, clock  int64 // clock 0: the record is not put
		named, nested int64 // 0: no such manifest
		want          error
	}
	for name, revisions := range map[string][]revision{
		"a correct history":          {{clock: 1}, {}, {1, 3, 3, 2, nil}, {1, 5, 4, 5, nil}, {named: 2}, {2, 9, 9, 0, nil}, {named: 7}},
		"an import":                  {{clock: 1}, {clock: 500}, {1, 501, 501, 0, nil}},
		"a start in the middle":      {{named: 7}, {1, 8, 8, 0, nil}, {named: 6}},
		"a lower stamp":              {{1, 8, 8, 0, nil}, {2, 7, 7, 0, ErrClockWentBack}, {}, {2, 9, 9, 0, nil}},
		"a lower epoch":              {{2, 8, 8, 0, nil}, {1, 9, 9, 0, ErrClockWentBack}},
		"an empty batch":             {{1, 8, 8, 0, nil}, {1, 9, 0, 0, ErrClockUnnamed}},
		"a raise above the manifest": {{1, 5, 5, 0, nil}, {1, 9, 6, 0, ErrClockUnnamed}, {named: 7}, {named: 9}, {1, 10, 10, 0, nil}},
		"no raise":                   {{1, 5, 5, 0, nil}, {named: 6, want: ErrClockBehind}, {}},
		"no raise for a nested one":  {{1, 5, 5, 0, nil}, {1, 6, 6, 7, ErrClockBehind}},
	} {
		t.Run(name, func(t *testing.T) {
			var audit ClockAudit
			for i, r := range revisions {
				var puts []*mvccpb.KeyValue
				if r.clock > 0 {
					puts = append(puts, &mvccpb.KeyValue{Key: []byte(KeyClock), Value: ClockRecord{Epoch: r.epoch, Highest: r.clock}.Value()})
				}
				for key, stamp := range map[string]int64{KeyManifest: r.named, string(NestedKey(0)): r.nested} {
					if stamp > 0 {
						puts = append(puts, &mvccpb.KeyValue{Key: []byte(key), Value: EncodeManifest(MarksOf(MarkAbandoned, stamp)...)})
					}
				}
				require.ErrorIs(t, audit.Next(int64(i+2), puts), r.want, "revision %d", i)
			}
		})
	}
}
