// Package fromfile offers the steps of metaetcd.Connect to the command and to
// package kube, which read the configuration file themselves.
//
// The steps are in the root package, because they need its types, but they are
// not API. It hands them over in configfile.Library.
package fromfile

import (
	"context"

	"github.com/metaetcd/metaetcd"
	"github.com/metaetcd/metaetcd/internal/cluster/configfile"
)

var library = configfile.Library.(interface {
	Config(configfile.Config) metaetcd.Config
	Connect(context.Context, *configfile.File, ...func(*metaetcd.Config)) (*metaetcd.Client, error)
})

// Config converts c to the library's type.
func Config(c configfile.Config) metaetcd.Config { return library.Config(c) }

// Settings returns the settings and the rules of f, without any clients.
func Settings(f *configfile.File) (metaetcd.Config, error) {
	c, err := f.Config()
	return Config(c), err
}

// Connect is metaetcd.Connect for a file that has been read. Reading it again
// would find nothing if it is a pipe.
func Connect(ctx context.Context, f *configfile.File, adjust ...func(*metaetcd.Config)) (*metaetcd.Client, error) {
	return library.Connect(ctx, f, adjust...)
}
