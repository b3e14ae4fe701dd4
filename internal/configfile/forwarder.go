// Package configfile keeps an old import path working, so that releases 0.3 to 0.6 of
// the module kube still compile with this library. It depends on the root package,
// because most of those releases expect a metaetcd.Config from it.
//
// Deprecated: Use internal/cluster/configfile.
package configfile

import (
	"context"
	"io"

	"go.uber.org/zap"

	"github.com/metaetcd/metaetcd"
	"github.com/metaetcd/metaetcd/internal/cluster/configfile"
	"github.com/metaetcd/metaetcd/internal/fromfile"
)

// File is a configuration file. The releases use Serve and CertificateFiles of the
// embedded one.
type File struct {
	*configfile.File
	cfg *metaetcd.ConnConfig
}

// Read parses a configuration file.
func Read(path string) (*File, error) {
	cfg, err := metaetcd.ReadConfig(path)
	if err != nil {
		return nil, err
	}
	return &File{configfile.Of(cfg), cfg}, nil
}

// ConnConfig is for fromfile.Connect.
func (f *File) ConnConfig() metaetcd.ConnConfig { return *f.cfg }

// Clusters has the configuration for metaetcd.New, and closes its clients.
type Clusters struct {
	Config metaetcd.Config
	io.Closer
}

// Connect creates the etcd clients.
func (f *File) Connect(ctx context.Context, lg *zap.Logger) (*Clusters, error) {
	dialed, err := f.File.Connect(ctx, lg)
	if err != nil {
		return nil, err
	}
	return &Clusters{fromfile.Config(dialed.Config), dialed}, nil
}

// SplitList splits texts at commas.
func SplitList(texts ...string) []string { return configfile.SplitList(texts...) }
