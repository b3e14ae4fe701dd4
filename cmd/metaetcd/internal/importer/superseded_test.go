package importer_test

import (
	"io"
	"testing"

	"github.com/stretchr/testify/require"
	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/metaetcd/metaetcd/cmd/metaetcd/internal/importer"
	"github.com/metaetcd/metaetcd/internal/etcd/wire"
	"github.com/metaetcd/metaetcd/internal/format"
	"github.com/metaetcd/metaetcd/internal/lease"
	"github.com/metaetcd/metaetcd/metaetcdtest"
)

// Cutting over a forgotten import, after another one has completed, leaves the
// meta cluster's leases intact.
func TestSupersededImport(t *testing.T) {
	source := metaetcdtest.Plain(t, metaetcdtest.WithUnsafeNoFsync()).Client(t)
	granted, err := source.Grant(t.Context(), 600)
	require.NoError(t, err)
	_, err = source.Put(t.Context(), "/leased", "", clientv3.WithLease(granted.ID))
	require.NoError(t, err)
	cluster := metaetcdtest.New(t, 2, metaetcdtest.WithUnsafeNoFsync())
	cut, ended, out := make(chan struct{}), make(chan error, 1), &output{news: make(chan struct{}, 1)}
	cfg := importer.Config{Source: source, Name: "an etcd", Target: cluster.Config(), Out: io.Discard}
	forgotten := cfg
	forgotten.CutOver, forgotten.Out = cut, out
	go func() { ended <- importer.Run(t.Context(), forgotten) }()
	out.wait(t, "press Enter", ended)
	require.NoError(t, importer.Run(t.Context(), cfg))
	sentinels := func() map[int64]format.LeaseRecord {
		all, err := lease.Sentinels(t.Context(), wire.KV(cfg.Target.Coordinator))
		require.NoError(t, err)
		return all
	}
	before := sentinels()
	require.Len(t, before, 1)
	close(cut)
	require.ErrorContains(t, <-ended, "another import has taken")
	require.Equal(t, before, sentinels())
}
