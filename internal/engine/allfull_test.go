package engine_test

import (
	"context"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/protobuf/proto"

	"github.com/metaetcd/metaetcd/internal/clock"
	"github.com/metaetcd/metaetcd/internal/engine"
	"github.com/metaetcd/metaetcd/internal/etcd/request"
	"github.com/metaetcd/metaetcd/internal/format"
	"github.com/metaetcd/metaetcd/internal/testutil/etcdfake"
	"github.com/metaetcd/metaetcd/internal/testutil/fakemeta"
	"github.com/metaetcd/metaetcd/internal/testutil/kvtest"
	"github.com/metaetcd/metaetcd/internal/testutil/tier"
)

func (c *fullCluster) setAllFull(full bool) {
	for _, m := range c.Members {
		m.SetFull(full)
	}
}

// delayPut holds back a put on member 0 that has its stamp. arrive returns its result.
func (c *fullCluster) delayPut() (arrive func() error) {
	thaw := c.gate.Freeze(func(req proto.Message) bool { return mentions(req, "delayed") })
	result := make(chan error, 1)
	go func() { result <- c.put(0, "delayed") }()
	time.Sleep(time.Millisecond)
	return func() error {
		thaw()
		return <-result
	}
}

// overtake commits a later stamp on member 1, and then fills all members.
func (c *fullCluster) overtake() {
	c.Members[0].SetFull(true) // or a fence might close the delayed stamp
	require.NoError(c.t, c.put(1, "v"))
	c.setAllFull(true)
}

// killWriter lets none of the writer's further requests through.
func (c *fullCluster) killWriter() {
	c.gate.Set(func(context.Context, proto.Message, func() (proto.Message, error)) (proto.Message, error) {
		return nil, etcdfake.ErrLost
	})
	c.writer.Process.Close()
}

func (c *fullCluster) abandonedRecords() (n int) {
	for _, key := range c.Coordinator.Keys() {
		if strings.HasPrefix(key, clock.Prefix+"abandoned/") {
			n++
		}
	}
	return n
}

// allFullHistories fill all members, and change no value.
var allFullHistories = map[string]func(c *fullCluster){
	"refused above the last write": func(c *fullCluster) {
		c.setAllFull(true)
		require.ErrorIs(c.t, c.put(0, "refused"), rpctypes.ErrGRPCNoSpace)
	},
	"refused below the last write": func(c *fullCluster) {
		arrive := c.delayPut()
		c.overtake()
		require.ErrorIs(c.t, arrive(), rpctypes.ErrGRPCNoSpace)
	},
	"decision refused below the last write": func(c *fullCluster) {
		thaw := c.gate.Freeze(func(req proto.Message) bool { return mentions(req, "decision") })
		result := make(chan error, 1)
		go func() {
			_, err := c.writer.Writes.Do(c.t.Context(), kvtest.Txn(kvtest.Put(c.keys[0], "decision"), kvtest.Put(c.keys[2], "decision")))
			result <- err
		}()
		time.Sleep(time.Millisecond)
		c.overtake()
		thaw()
		require.ErrorIs(c.t, <-result, rpctypes.ErrGRPCNoSpace)
		time.Sleep(time.Second) // Each queue tries to mark the stamp first.
	},
	"lost above the last write": func(c *fullCluster) {
		c.setAllFull(true)
		_, _, err := c.writer.Clock.Take(c.t.Context(), 3)
		require.NoError(c.t, err)
	},
	"refused and compacted": func(c *fullCluster) {
		arrive := c.delayPut()
		c.overtake()
		require.ErrorIs(c.t, arrive(), rpctypes.ErrGRPCNoSpace)
		require.ErrorIs(c.t, c.put(2, "refused"), rpctypes.ErrGRPCNoSpace)
		c.compact()
	},
}

func TestReadsWhileAllMembersAreFull(t *testing.T) {
	tier.Set(t, tier.CI)
	for name, history := range allFullHistories {
		for _, writer := range []string{"running", "killed", "holder", "killed holder"} {
			t.Run(name+"/"+writer, func(t *testing.T) {
				synctest.Test(t, func(t *testing.T) {
					c := newFullCluster(t)
					var readers []*engine.Engine
					if strings.HasSuffix(writer, "holder") {
						for held := false; !held; held, _ = c.writer.Clock.Held() {
							require.NoError(t, c.put(2, "v"))
							time.Sleep(20 * time.Millisecond)
						}
					} else {
						readers = append(readers, c.Open())
					}
					history(c)
					if strings.HasPrefix(writer, "killed") {
						c.killWriter()
					} else {
						c.requireValues(c.writer, "v", "v", "v")
					}
					readers = append(readers, c.Open())
					for range 2 {
						for _, e := range readers {
							c.requireValues(e, "v", "v", "v")
							c.requireClosed(e)
						}
						time.Sleep(3 * time.Second) // A process forgets a refusal.
					}
					c.setAllFull(false)
					fakemeta.Put(t, c.Open(), c.keys[0], "disarmed")
					for _, e := range readers {
						c.requireValues(e, "disarmed", "v", "v")
					}
				})
			})
		}
	}
}

// The write is below the last one, and commits after the disarm.
func TestAllFullClosesNoStampOfUnknownFate(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newFullCluster(t)
		running := c.Open()
		arrive := c.delayPut()
		c.overtake()
		require.ErrorIs(t, c.put(2, "refused"), rpctypes.ErrGRPCNoSpace)
		readers := []*engine.Engine{running, c.Open()}
		for _, e := range readers {
			_, err := c.values(e, 0)
			require.ErrorContains(t, err, "`metaetcd member reclaim`")
		}
		c.setAllFull(false)
		require.NoError(t, arrive())
		for _, e := range readers {
			c.requireValues(e, "delayed", "v", "v")
		}
	})
}

// A new clock allocates the refused stamps again, so no reader may have passed them.
func TestAllFullReturnsNoRevisionThatANewClockReuses(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newFullCluster(t)
		running := c.Open()
		time.Sleep(5 * time.Second) // Without witnesses, the new clock would skip ahead.
		c.setAllFull(true)
		for i := range c.Members {
			require.ErrorIs(t, c.put(i, "refused"), rpctypes.ErrGRPCNoSpace)
		}
		c.killWriter()
		returned := fakemeta.Get(t, running, c.keys[0]).Header.Revision
		running.Process.Close()
		c.Coordinator.Wipe()
		c.setAllFull(false)
		require.Equal(t, returned+1, fakemeta.Put(t, c.Open(), c.keys[0], "rebuilt"))
	})
}

// The writer is gone when one member gets space, which then has to cover its stamps.
func TestFullMemberIsReadAfterAnotherIsDisarmed(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newFullCluster(t)
		running := c.Open()
		c.setAllFull(true)
		require.ErrorIs(t, c.put(0, "refused"), rpctypes.ErrGRPCNoSpace)
		c.killWriter()
		c.Members[2].SetFull(false)
		c.requireValues(running, "v", "v", "v")
	})
}

// The refused batch carried the mark of a skipped proof, and the writer exits before it
// can send that mark to another member.
func TestRefusedGuardedWriteLeavesNoGap(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newFullCluster(t)
		running := c.Open()
		guardedPut := func(value string) error {
			txn := kvtest.Txn(kvtest.Put(c.keys[0], value))
			txn.Compare = append(txn.Compare, request.ModIs([]byte(c.keys[1]+"absent"), 0))
			_, err := c.writer.Writes.Do(t.Context(), txn)
			return err
		}
		require.NoError(t, guardedPut("v"))
		synctest.Wait()
		c.Members[0].SetFull(true)
		manifests, _ := format.ManifestRange()
		c.gate.Freeze(func(req proto.Message) bool {
			return etcdfake.Writes(req) && mentions(req, string(manifests)) && !mentions(req, "refused")
		})
		require.ErrorIs(t, guardedPut("refused"), rpctypes.ErrGRPCNoSpace)
		c.killWriter()
		fakemeta.Put(t, running, c.keys[2], "later")
		c.requireValues(running, "v", "v", "later")
	})
}

func TestPersistentWriterLeavesLittleOnTheCoordinator(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newFullCluster(t)
		for range 3 {
			c.Open() // Its fences make the earlier records obsolete.
			synctest.Wait()
			c.setAllFull(true)
			for range 20 {
				require.ErrorIs(t, c.put(0, "refused"), rpctypes.ErrGRPCNoSpace)
				canceled, cancel := context.WithCancel(t.Context())
				cancel()
				require.Error(t, c.writer.Members[0].StillFull(canceled)) // It is no sign of space.
				time.Sleep(100 * time.Millisecond)
			}
			require.Equal(t, 1, c.abandonedRecords())
			c.setAllFull(false)
			require.NoError(t, c.put(0, "v"))
		}
	})
}

// Resolvers try to break the lock, for which they take stamps that the member refuses.
func TestLockOnAFullMemberLeavesNoGap(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newFullCluster(t)
		running := c.Open()
		thaw := c.gate.Freeze(func(req proto.Message) bool { return mentions(req, "undecided") })
		var writing sync.WaitGroup
		writing.Go(func() {
			// It fails, because it loses its lock.
			_, _ = c.writer.Writes.Do(t.Context(), kvtest.Txn(kvtest.Put(c.keys[0], "undecided"), kvtest.Put(c.keys[1], "undecided")))
		})
		time.Sleep(time.Millisecond)
		c.Members[1].SetFull(true)
		time.Sleep(4 * time.Second)
		thaw()
		time.Sleep(time.Second)
		c.requireValues(running, "v", "v", "v")
		c.writer.Process.Close()
		writing.Wait()
	})
}

// The restored clock would allocate the stamp of the refused put again, which its writer
// marks as abandoned once there is space.
func TestRestoredCoordinatorIsNoticedWhileAllMembersAreFull(t *testing.T) {
	for _, next := range []string{"the same process", "a new process", "the same process, which holds the clock"} {
		t.Run(next, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				c := newFullCluster(t)
				saved := c.Coordinator.Save()
				if strings.HasSuffix(next, "holds the clock") {
					for held := false; !held; held, _ = c.writer.Clock.Held() {
						c.requireValues(c.writer, "v", "v", "v")
						time.Sleep(20 * time.Millisecond)
					}
				}
				c.setAllFull(true)
				require.ErrorIs(t, c.put(0, "refused"), rpctypes.ErrGRPCNoSpace)
				c.Coordinator.Restore(saved)
				writer := c.writer
				if next != "the same process" {
					time.Sleep(2 * time.Second)
				}
				c.setAllFull(false)
				if next == "a new process" {
					writer = c.OpenWithGate(c.gate)
				}

				thaw := c.gate.Freeze(func(req proto.Message) bool { return mentions(req, "delayed") })
				written := make(chan int64, 1)
				go func() {
					resp, err := writer.Writes.Do(t.Context(), kvtest.PutTxn(c.keys[1], "delayed"))
					assert.NoError(t, err)
					written <- resp.GetHeader().GetRevision()
				}()
				time.Sleep(500 * time.Millisecond)
				closed := c.writer.Feeds.Closed()
				thaw()
				require.Greater(t, <-written, closed)
				c.requireValues(c.writer, "v", "delayed", "v")
			})
		})
	}
}
