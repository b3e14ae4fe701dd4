package cli_test

import (
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
	"go.uber.org/zap"
	"go.uber.org/zap/zaptest/observer"

	"github.com/metaetcd/metaetcd/cmd/metaetcd/internal/cli"
)

func TestServiceStartsWithoutItsClusters(t *testing.T) {
	t.Setenv("NOTIFY_SOCKET", t.TempDir()+"/missing") // so each notification is logged
	synctest.Test(t, func(t *testing.T) {
		core, notifications := observer.New(zap.WarnLevel)
		cli.BeginStartup(zap.New(core)).Close()
		waiting := cli.BeginStartup(zap.New(core))
		time.Sleep(time.Minute) // less than systemd's default timeout
		require.Equal(t, 1, notifications.Len())
		waiting.Done()
		require.Equal(t, 1, notifications.Len())
	})
}
