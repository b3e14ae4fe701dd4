package simnet

import (
	"context"
	"math/rand/v2"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/metaetcd/metaetcd"
	"github.com/metaetcd/metaetcd/internal/syncutil"
)

// CompactOften starts a process that is one RoundTrip from all clusters, and that runs the last
// release if the binary has it. After each pause, the process puts a key and compacts
// at the newest revision. stop ends the process, and returns how often it has compacted.
func CompactOften(t *testing.T, coordinator *Etcd, members []*Etcd, pause time.Duration, random *rand.Rand) (stop func() int) {
	cfg := metaetcd.Config{Coordinator: coordinator.Dial(t, RoundTrip, random)}
	for _, m := range members {
		cfg.Members = append(cfg.Members, metaetcd.Member{Name: m.Config().Name, Client: m.Dial(t, RoundTrip, random)})
	}
	open := func(ctx context.Context, cfg metaetcd.Config) (Library, error) { return metaetcd.New(ctx, cfg) }
	if NewOfLastRelease != nil {
		open = NewOfLastRelease
		t.Log("the compactor", RunsTheLastRelease)
	}
	library, err := open(t.Context(), cfg)
	require.NoError(t, err)
	client := library.NewEtcdClient()

	ctx := t.Context()
	pausing, end := context.WithCancel(ctx)
	var compactions int
	var running sync.WaitGroup
	running.Go(func() {
		for syncutil.Pause(pausing, pause) == nil {
			put, err := client.Put(ctx, "/compactor/"+string(rune('a'+compactions%26)), "")
			if err == nil {
				_, err = client.Compact(ctx, put.Header.Revision)
			}
			if ctx.Err() == nil {
				assert.NoError(t, err)
			}
			compactions++
		}
	})
	stop = sync.OnceValue(func() int {
		end()
		running.Wait()
		client.Close()
		_ = library.Close()
		return compactions
	})
	t.Cleanup(func() { stop() })
	return stop
}
