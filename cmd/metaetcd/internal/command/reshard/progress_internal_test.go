package reshard

import (
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/metaetcd/metaetcd"
)

func TestWaitingIsReportedOnce(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var out strings.Builder
		p := newProgress(&out)
		p.update(metaetcd.Progress{Phase: metaetcd.PhaseVerifying, Keys: 3, TotalKeys: 9})
		for range 60 {
			p.update(metaetcd.Progress{Phase: metaetcd.PhaseSwitching, WaitingFor: []string{"process 7"}})
			time.Sleep(time.Second)
		}
		require.Regexp(t, `^2/3 verifying: 3 of 9 keys\n2/3 verifying: 9 of 9 keys\nthe switch waits for process 7\nA process .* restart it.*\n$`, out.String())
	})
}
