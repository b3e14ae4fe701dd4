package engine_test

import (
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"google.golang.org/grpc"
	"google.golang.org/protobuf/proto"

	"github.com/metaetcd/metaetcd"
	"github.com/metaetcd/metaetcd/internal/clock"
)

// The freeze lasts from when the note is put on the old coordinator until it is removed.
func TestAReplacementsFreezeTakesAFixedNumberOfRoundTrips(t *testing.T) {
	const trip = 20 * time.Millisecond
	far := onUnary(func(_ proto.Message, send func() error) error {
		time.Sleep(trip)
		return send()
	})
	for what, most := range map[string]int64{"member": 18, "coordinator": 7} {
		t.Run(what, func(t *testing.T) {
			onSite(t, func(t *testing.T, s *site) {
				p := s.newPair("ours", 1)
				c := p.open()
				s.put(c, "b/k", "v")
				require.NoError(t, c.Close())
				s.start(200, "new")
				var began, ended atomic.Int64
				p.coordinator.Watch(func(_ int64, events []*mvccpb.Event) {
					for _, e := range events {
						if string(e.Kv.Key) == clock.Prefix+"frozen" {
							began.CompareAndSwap(0, time.Now().UnixNano())
							ended.Store(time.Now().UnixNano())
						}
					}
				})
				if what == "member" {
					p.lose("a")
					r := onto("a", "new")
					r.opts = []grpc.DialOption{far}
					p.replace(r)
				} else {
					cfg := p.configWith(far)
					cfg.Coordinator = s.clientWith(p.host("c"), far)
					_, err := metaetcd.ReplaceCoordinator(s.within(time.Minute), cfg, s.clientWith("new", far))
					require.NoError(t, err)
				}
				trips := (ended.Load() - began.Load()) / int64(trip)
				t.Logf("%d round trips", trips)
				require.Positive(t, trips)
				require.LessOrEqual(t, trips, most)
			})
		})
	}
}
