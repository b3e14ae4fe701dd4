// Package fromfile turns a parsed configuration file into a metaetcd.Config for the
// metaetcd command. The command cannot use metaetcd.Connect, because it overrides the
// file with flags and dials the clusters itself.
package fromfile

import (
	"github.com/metaetcd/metaetcd"
	"github.com/metaetcd/metaetcd/internal/cluster/configfile"
)

// Settings returns the settings and the rules of f, without any clients.
func Settings(f *configfile.File) (metaetcd.Config, error) {
	c, err := f.Config()
	if err != nil {
		return metaetcd.Config{}, err
	}
	return Config(c), nil
}

// Config converts c as metaetcd.Connect does.
func Config(c configfile.Config) metaetcd.Config {
	return configfile.ToPublic.(func(configfile.Config) metaetcd.Config)(c)
}
