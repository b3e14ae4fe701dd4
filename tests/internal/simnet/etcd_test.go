package simnet

import (
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/assert"
	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/metaetcd/metaetcd/internal/testutil/seed"
	"github.com/metaetcd/metaetcd/internal/testutil/tier"
)

// A handler that outlives etcd's backend can panic, as Status does.
func TestCallsEndBeforeTheirServer(t *testing.T) {
	tier.Set(t, tier.CI)
	synctest.Test(t, func(t *testing.T) {
		var e *Etcd
		var applied uint64
		t.Cleanup(func() { // runs after the server has closed
			time.Sleep(time.Minute) // lets sleeping goroutines end
			assert.Equal(t, applied+1, e.Server.AppliedIndex(), "the server closed before the write that waited for its disk")
		})
		e = StartEtcd(t, "m0")
		cli := e.Dial(t, RoundTrip, seed.Rand(t))
		e.SetCommit(SlowCommit)
		go func() { _, _ = cli.Txn(t.Context()).Then(clientv3.OpPut("k", "v")).Commit() }()
		time.Sleep(SlowCommit / 2)
		applied = e.Server.AppliedIndex()
	})
}
