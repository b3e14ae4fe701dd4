package child

import (
	"bytes"
	"io"
	"testing"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/stretchr/testify/require"
	"go.uber.org/zap"

	"github.com/metaetcd/metaetcd/cmd/metaetcd/internal/command/node/rules"
)

func newAsh(output io.Writer) *Program {
	return New("ash", output, zap.NewNop(), prometheus.NewCounter(prometheus.CounterOpts{Name: "exits"}))
}

// runOnce runs a script as the child, without its delay, and waits for its end.
func runOnce(t *testing.T, c *Program, script string) {
	c.notBefore = time.Time{}
	c.Start([]string{"sh", "-c", script})
	<-c.process.done
	require.False(t, c.Running())
}

func TestChildIsNotStartedInATightLoop(t *testing.T) {
	var output bytes.Buffer
	c := newAsh(&output)
	for _, withheld := range []string{"ETCD_NAME", "HTTPS_PROXY", "http_proxy"} {
		t.Setenv(withheld, "another")
	}
	for _, want := range []time.Duration{1, 2, 4, 8, 16, 16} {
		output.Reset()
		runOnce(t, c, `echo '{"msg":"a"}'; printf "b$ETCD_NAME$HTTPS_PROXY$http_proxy" >&2; exit 1`)
		require.Equal(t, want*time.Second, c.delay)
		require.Equal(t, "{\"child\":\"ash\",\"msg\":\"a\"}\nash: b\n", output.String())
	}
	c.Start([]string{"true"})
	require.Nil(t, c.process)
}

func TestOnlyRepeatedBlameCondemnsTheData(t *testing.T) {
	const blaming, full = "echo 'panic: invalid database'", "echo 'panic: no space left on device'"
	c := newAsh(io.Discard)
	for i, script := range []string{blaming, full, blaming, blaming} {
		runOnce(t, c, script)
		require.Equal(t, rules.Condition{Exits: i + 1}, c.Condition())
	}
	runOnce(t, c, blaming)
	require.Equal(t, rules.Condition{Exits: 5, Damage: "invalid database"}, c.Condition())
	c.failed(&process{began: time.Now().Add(-2 * stableTime), damage: "crc mismatch"})
	require.Equal(t, rules.Condition{Exits: 1, Damage: "crc mismatch"}, c.Condition(), "a slow start ends no blame")
	c.ResetExits()
	require.Zero(t, c.Condition())
}

func TestLastWords(t *testing.T) {
	for line, want := range map[string]string{
		`{"level":"panic","msg":"failed to open database","error":"invalid database"}`:     "invalid database",
		`{"level":"fatal","msg":"failed to read WAL","error":"walpb: crc mismatch"}`:       "crc mismatch",
		"2030-01-01T00:00:00Z\tfatal\tfailed to read WAL: crc mismatch":                    "crc mismatch",
		`{"level":"fatal","error":"adjusted commit index 9 exceeds the last WAL entry"}`:   "adjusted commit index 9 exceeds",
		`panic: tocommit(9) is out of range [lastIndex(7)]`:                                "tocommit(9) is out of range",
		`{"level":"fatal","msg":"failed to save","error":"no space left on device"}`:       "",
		`{"level":"panic","msg":"failed to open database","error":"permission denied"}`:    "",
		`{"level":"warn","msg":"apply request took too long","key":"panic: crc mismatch"}`: "",
	} {
		require.Equal(t, want, damageIn([]byte(line)), line)
	}
}
