package advice

import (
	"testing"

	"github.com/stretchr/testify/require"
)

// The figures are from real etcds on throttled disks, as in tests/bench/advice.
func TestOnlyASaturatedDiskGetsMoreEtcds(t *testing.T) {
	const (
		keepsUp   = `^You do not need metaetcd: one etcd is enough\.$`
		doubtful  = "^One etcd is enough, as far as the metrics tell"
		saturated = "^Consider --backend-batch-interval=1s if IOPS are the limit, or a faster disk, or else"
	)
	for name, c := range map[string]struct {
		disk    Disk
		verdict string // a regular expression
	}{
		"no limit, 11,000 puts/s":   {Disk{P99: 0.014, Sync: 0.0019, Busy: 0.45, Commit: 0.027, Committing: 0.23}, keepsUp},
		"500 IOPS, 97 puts/s":       {Disk{P99: 0.015, Sync: 0.0048, Busy: 0.41, Commit: 0.0085, Committing: 0.10}, keepsUp},
		"500 IOPS, 310 puts/s":      {Disk{P99: 0.12, Sync: 0.012, Busy: 0.92, Commit: 0.0068, Committing: 0.22}, doubtful},
		"500 IOPS, 1,300 puts/s":    {Disk{P99: 0.49, Sync: 0.066, Busy: 0.89, Commit: 0.38, Committing: 0.76}, saturated},
		"500 IOPS, compacting":      {Disk{P99: 0.48, Sync: 0.052, Busy: 0.57, Commit: 0.014, Committing: 0.97, Compacting: 0.96}, doubtful},
		"2 MB/s, 99 puts/s":         {Disk{P99: 0.0075, Sync: 0.0014, Busy: 0.13, Commit: 0.0019, Committing: 0.03}, keepsUp},
		"2 MB/s, 300 puts/s":        {Disk{P99: 0.83, Sync: 0.085, Busy: 0.94, Commit: 0.37, Committing: 0.79}, saturated},
		"20 ms, 93 puts/s":          {Disk{P99: 0.060, Sync: 0.024, Busy: 0.95, Commit: 0.048, Committing: 0.32}, doubtful},
		"20 ms, 1,200 puts/s":       {Disk{P99: 0.086, Sync: 0.028, Busy: 0.81, Commit: 0.051, Committing: 0.36}, doubtful},
		"20 ms, 6,600 puts/s":       {Disk{P99: 0.058, Sync: 0.025, Busy: 0.84, Commit: 0.069, Committing: 0.40}, doubtful},
		"20 ms, 2 MB/s, 290 puts/s": {Disk{P99: 0.98, Sync: 0.11, Busy: 0.82, Commit: 0.46, Committing: 0.74}, saturated},
	} {
		t.Run(name, func(t *testing.T) {
			for kind, writes := range map[Kind][]pair{Members: uneven(widgets, mb, mb), Overrides: resource("events", 0, 50e3)} {
				a := ForEtcds([]Etcd{measured(Etcd{Disk: &c.disk, Quota: MaxQuota}, plane(writes))}, MaxQuota)
				require.Regexp(t, c.verdict, a.Verdict)
				switch c.verdict {
				case saturated:
					require.Equal(t, kind, a.Kind)
					require.Equal(t, []Action{CheckDisk, CommitLess}, actions(a)[:2])
					require.Contains(t, a.Text(), "lacks IOPS or bandwidth")
				case doubtful:
					require.Equal(t, Enough, a.Kind)
					require.Equal(t, []Action{CheckDisk, CommitLess}, actions(a))
					require.Contains(t, a.Text(), "iostat")
				default:
					require.Empty(t, a.Steps)
				}
			}
		})
	}
}
