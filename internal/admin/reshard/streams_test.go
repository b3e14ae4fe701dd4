package reshard_test

import (
	"context"
	"fmt"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"google.golang.org/protobuf/proto"
)

// moveCost is what a move beside a writer and some watch streams takes.
type moveCost struct {
	watched    int64         // bytes of history that the members have read for watchers
	requests   int64         // of the process that serves the streams
	put, event time.Duration // the longest, from the start of a put
}

// moveBesideStreams adds a member while one process writes and another serves watch
// streams, all of the same range.
func moveBesideStreams(t *testing.T, streams int) (cost moveCost) {
	synctest.Test(t, func(t *testing.T) {
		f := newFleet(t, layout("a", "b"))
		var requests atomic.Int64
		writer := f.open()
		server := f.openVia(func(ctx context.Context, req proto.Message, do func() (proto.Message, error)) (proto.Message, error) {
			requests.Add(1)
			time.Sleep(2 * time.Millisecond)
			return do()
		})
		var mu sync.Mutex // guards began and cost
		var began []time.Time
		var readers sync.WaitGroup
		for range streams {
			s := server.openWatchStream()
			s.create("k", "l", 0)
			readers.Go(func() {
				for next := 0; ; {
					resp, err := s.Recv()
					if !assert.NoError(t, err) {
						return
					}
					for _, ev := range resp.Events {
						if string(ev.Kv.Key) == "k/last" {
							return
						}
						assert.Equal(t, fmt.Sprint(next), string(ev.Kv.Value))
						mu.Lock()
						cost.event = max(cost.event, time.Since(began[next]))
						mu.Unlock()
						next++
					}
				}
			})
		}
		time.Sleep(time.Second) // Both processes have registered.

		watched := func() (n int64) {
			for _, name := range []string{"a", "b", "c"} {
				n += f.etcd(name).WatchedBytes()
			}
			return n
		}
		before := watched()
		requests.Store(0)
		moved := make(chan error, 1)
		go func() { moved <- writer.reshard(layout("a", "b", "c")) }()
		for i := 0; len(moved) == 0; i++ {
			start := time.Now()
			mu.Lock()
			began = append(began, start)
			mu.Unlock()
			_, err := writer.Put(f.bounded(), fmt.Sprint("k/", i%8), fmt.Sprint(i))
			require.NoError(t, err)
			cost.put = max(cost.put, time.Since(start))
			time.Sleep(5 * time.Millisecond)
		}
		require.NoError(t, <-moved)
		writer.putKey("k/last")
		readers.Wait()
		cost.watched, cost.requests = watched()-before, requests.Load()
	})
	return cost
}

// At each pause of a move, all watchers need the revisions between two engines.
func TestWatchStreamsCrossAMoveTogether(t *testing.T) {
	one, many := moveBesideStreams(t, 1), moveBesideStreams(t, 200)
	t.Logf("one stream: %+v, 200 streams: %+v", one, many)
	require.Less(t, many.watched, 2*one.watched)
	require.Less(t, many.requests, 2*one.requests)
}
