package feed

import (
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
	"go.uber.org/zap"
	"go.uber.org/zap/zaptest/observer"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
)

// The member answers every request, but lets no watch through.
func TestAMemberWithoutAStreamIsReported(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w := newFeedHarness(t)
		core, logs := observer.New(zap.InfoLevel)
		w.cfg.Logger = zap.New(core)
		f, m := w.open(), w.cfg.Members[0]
		w.streams[0].refuse(status.Error(codes.Unimplemented, "no watches here"))
		w.streams[0].disconnect(0)

		time.Sleep(20 * time.Second)
		require.NoError(t, f.Unserved(m), "it may only be restarting")
		time.Sleep(10 * time.Second)
		require.ErrorContains(t, f.Unserved(m), "member a")
		require.ErrorContains(t, f.Unserved(m), "no watches here")
		require.NoError(t, f.Unserved(w.cfg.Members[1]))
		time.Sleep(10 * time.Second)
		warnings := logs.FilterMessage("this process cannot serve a member").All()
		require.Len(t, warnings, 1)
		require.Equal(t, "its watch stream is down", warnings[0].ContextMap()["reason"])
		require.Contains(t, warnings[0].ContextMap()["error"], "no watches here")

		w.streams[0].refuse(nil)
		time.Sleep(time.Second)
		require.NoError(t, f.Unserved(m))
	})
}

// No read has asked the second member to close a dead writer's stamp, so no fence has.
func TestAMemberThatNobodyReadsIsNotReported(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w := newFeedHarness(t)
		f := w.open()
		stamp, _ := w.allocate(0, "never")
		_, err := f.RaiseFence(t.Context(), w.cfg.Members[0], w.cfg.Clock.Epoch(), stamp)
		require.NoError(t, err)
		w.cfg.Feeds.RecordReturned(stamp)
		time.Sleep(time.Minute)
		require.NoError(t, f.Unserved(w.cfg.Members[1]))
	})
}
