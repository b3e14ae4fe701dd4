package backup

import (
	"context"
	"fmt"
	"math"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"google.golang.org/protobuf/proto"

	"github.com/metaetcd/metaetcd/internal/service"
	"github.com/metaetcd/metaetcd/internal/testutil/tier"
)

const testBacklog = 100_000

// putBytes overwrites a few keys of member a with that many bytes, in values of a size.
func (s *outageSite) putBytes(bytes, size int) (revision int64) {
	for i := range bytes / size {
		revision = s.put(s.cli, fmt.Sprint("/a/backlog/", i%5), strings.Repeat("x", size))
	}
	return revision
}

func (s *outageSite) requireMainIsCurrent(chains int) {
	s.t.Helper()
	revision := s.put(s.cli, "/c/last", "")
	s.await("the main backup has the last write", 2*time.Minute, func() bool { return s.run.metric("revision") >= float64(revision) })
	require.Equal(s.t, s.model(revision, nil), keys(s.t, restore(s.t, s.target, Point{}), 0))
	require.Len(s.t, catalogOf(s.t, s.target).chains, chains)
}

func TestBacklogIsEstimated(t *testing.T) {
	inOutageSite(t, func(s *outageSite) {
		before := s.putBytes(1_000_000, 100_000)
		for range 300 { // more revisions than samples, in a pattern
			s.putBytes(1, 1)
			s.putBytes(10_000, 10_000)
		}
		const written = 300 * 10_000
		for _, m := range service.ReaderOf(s.cli).Members() {
			bytes, err := m.Backlog(s.t.Context(), before, math.MaxInt64)
			require.NoError(s.t, err)
			require.InDelta(s.t, map[string]int{"a": written}[m.Name], bytes, written/4, m.Name)
		}
	})
}

func TestRestartCatchesUpOnlyOnASmallBacklog(t *testing.T) {
	inOutageSite(t, func(s *outageSite) {
		s.maxBacklog = testBacklog
		s.startRun()
		s.awaitMain()
		for i, backlog := range []int{testBacklog / 2, 2 * testBacklog} {
			s.run.stop()
			s.putBytes(backlog, 10_000)
			s.startRun()
			s.requireMainIsCurrent(1 + i)
		}
		require.Len(s.t, catalogOf(s.t, s.target).List().Lost, 1)
	})
}

// Neither backup may read the history that it has missed.
func TestBothBackupsSkipALargeBacklog(t *testing.T) {
	tier.Set(t, tier.CI)
	inOutageSite(t, func(s *outageSite) {
		s.maxBacklog = testBacklog
		s.beginOutage("b", false)
		first := s.requireCurrent("b")
		s.run.target.failWith(syscall.EIO)
		s.putSome("a", "blocks the recorder")
		time.Sleep(usualLag)
		s.putBytes(2*testBacklog, 10_000)
		time.Sleep(usualLag)
		s.run.target.failWith(nil)
		require.NotEqual(s.t, first.chain.name, s.requireCurrent("b").chain.name)
		s.bringBack("b")
		s.requireMainIsCurrent(2)
	})
}

func TestBacklogIsMeasuredBesideAMemberThatHangs(t *testing.T) {
	inOutageSite(t, func(s *outageSite) {
		const hang = 11 * time.Second // longer than the run's timeout
		s.maxBacklog = testBacklog
		s.startRun()
		s.awaitMain()
		s.run.target.failWith(syscall.EIO)
		s.putSome("a", "blocks the recorder")
		s.before.Store(new(func(member string, _ proto.Message) {
			if member == "b" {
				time.Sleep(hang)
			}
		}))
		time.Sleep(usualLag + hang)
		s.before.Store(nil)
		s.putBytes(2*testBacklog, 10_000)
		time.Sleep(2 * hang)
		s.run.target.failWith(nil)
		s.requireMainIsCurrent(2)
	})
}

func TestPartialBackupMakesRoomForItself(t *testing.T) {
	tier.Set(t, tier.CI)
	inOutageSite(t, func(s *outageSite) {
		s.beginOutage("b", false)
		s.requireCurrent("b")
		s.run.stop()
		s.startRun()
		s.putSome("a", "after a restart")
		s.requireCurrent("b")
		require.Equal(s.t, 2, s.copies())
		s.run.target.intercept(func(context.Context, string, int64) error {
			if s.copies() > 1 {
				return syscall.ENOSPC
			}
			return nil
		})
		s.putSome("a", "on a full target")
		s.await("there is room", fullAfter+2*usualLag, func() bool { return s.copies() == 1 })
		s.requireCurrent("b")
	})
}
