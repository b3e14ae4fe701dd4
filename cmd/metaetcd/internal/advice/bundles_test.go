package advice

import (
	"fmt"
	"slices"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/metaetcd/metaetcd/internal/format"
)

// A scheduler writes a job and its entry in the queue in one transaction. Half of its writes
// are heartbeats of one key.
func TestPrefixesThatChangeTogether(t *testing.T) {
	for name, c := range map[string]struct {
		job, entry       string // formats for the tenant and the job
		tenants          int
		jobs, queue      float64 // bytes
		logs             float64 // of keys that change alone
		spans            bool
		maxRules         int
		changingTogether []format.QuotedKey
	}{
		"both fit one member":     {job: "/jobs/%d/%d", entry: "/queue/%d/%d", tenants: 10, jobs: 1.6 * gb, queue: 1.2 * gb, logs: 2.8 * gb, maxRules: 6},
		"each tenant fits":        {job: "/jobs/%d/%d", entry: "/queue/ready/%d/%d", tenants: 12, jobs: 8 * gb, queue: 100 * mb, maxRules: 26},
		"the tenant is first":     {job: "/t/%d/jobs/%d", entry: "/t/%d/queue/%d", tenants: 500, jobs: 8 * gb, queue: 100 * mb, maxRules: 3},
		"a tenant is over a half": {job: "/t/%d/jobs/%d", entry: "/t/%d/queue/%d", tenants: 3, jobs: 4 * gb, queue: 4 * gb, maxRules: 4},
		"the jobs have no tenant": {
			job: "/jobs/%d-%d", entry: "/queue/%d-%d", tenants: 1, jobs: 8 * gb, queue: 100 * mb, maxRules: 3,
			spans: true, changingTogether: []format.QuotedKey{"/jobs/", "/queue/"},
		},
	} {
		t.Run(name, func(t *testing.T) {
			const jobs = 6000
			pairs := keys("/logs/%d/line", 100, c.logs, 0)
			var revisions [][][]byte
			for i := range jobs {
				job, entry := fmt.Sprintf(c.job, i%c.tenants, i), fmt.Sprintf(c.entry, i%c.tenants, i)
				pairs = append(pairs, pair{key: job, bytes: int64(c.jobs / jobs)}, pair{key: entry, bytes: int64(c.queue / jobs)})
				revisions = append(revisions, [][]byte{[]byte(entry), []byte(job)}, [][]byte{[]byte("/workers/1")})
			}
			e := measured(Etcd{}, pairs)
			for _, keys := range revisions {
				e.Census.AddRevision(keys)
			}
			a := ForEtcds([]Etcd{e}, MaxQuota)
			require.Equal(t, Members, a.Kind, a.Text())
			ring := requireSound(t, a.Layout, pairs)
			require.LessOrEqual(t, len(ring.Rules()), c.maxRules, a.Text())
			all := len(revisions)
			spanning := slices.DeleteFunc(revisions, func(keys [][]byte) bool {
				return ring.MemberOf(keys[0]) == ring.MemberOf(keys[len(keys)-1])
			})
			require.InDelta(t, float64(len(spanning))/float64(all), a.Layout.Spanning.Share, 0.03)
			if !c.spans {
				require.Zero(t, len(spanning), a.Text())
				require.Contains(t, a.Text(), "None of the counted writes would span members.")
				return
			}
			require.Equal(t, c.changingTogether, a.Layout.Spanning.Causes[0].Prefixes)
			require.Regexp(t, `(?s)\d% of the writes would span members.*"/jobs/" and "/queue/"`, a.Text())
		})
	}
}

func TestForkOf(t *testing.T) {
	for keys, want := range map[[2]string]fork{
		{"/queue/a/1", "/jobs/a/1"}: {"/", "/jobs/", "/queue/"},
		{"/jobs/1", "/jobs/2"}:      {"/jobs/", "/jobs/", "/jobs/"},
		{"/jobs/a/1", "/count"}:     {"/", "/", "/jobs/"},
		{"a", "b"}:                  {},
	} {
		require.Equal(t, want, forkOf([]byte(keys[0]), []byte(keys[1]), '/'), keys)
	}
}
