package fromfile

import (
	"context"

	"github.com/metaetcd/metaetcd"
)

// Connect is a forwarder for package kube of release 0.6. f is a File of
// internal/configfile, which imports this package.
//
// Deprecated: Use metaetcd.ConnectConfig.
func Connect(
	ctx context.Context, f interface{ ConnConfig() metaetcd.ConnConfig }, adjust func(*metaetcd.Config),
) (*metaetcd.Client, error) {
	cfg := f.ConnConfig()
	adjust(&cfg.Config)
	return metaetcd.ConnectConfig(ctx, &cfg)
}
