// Package fromfile turns a configuration file into a metaetcd.Config for the
// command, which overrides the file with flags and dials the clusters itself.
package fromfile

import (
	"context"

	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/metaetcd/metaetcd"
	"github.com/metaetcd/metaetcd/internal/cluster/configfile"
)

// Settings returns the settings and the rules of f, without any clients.
func Settings(f *configfile.File) (metaetcd.Config, error) {
	c, err := f.Config()
	if err != nil {
		return metaetcd.Config{}, err
	}
	return Config(f, c)
}

// Config returns the settings of f, with the placement and the clients of c.
func Config(f *configfile.File, c configfile.Config) (metaetcd.Config, error) {
	// ParseConfig is the one place that maps each setting to its field.
	text, err := f.OnlySettings().Marshal()
	if err != nil {
		return metaetcd.Config{}, err
	}
	parsed, err := metaetcd.ParseConfig(text)
	if err != nil {
		return metaetcd.Config{}, err
	}
	cfg := parsed.Config
	policy := c.Placement.Policy
	cfg.Sharding = metaetcd.Sharding{Segments: policy.Segments, Separator: policy.Separator, Slots: c.Placement.Slots}
	for _, r := range c.Placement.Rules {
		cfg.Placement = append(cfg.Placement, metaetcd.Rule(r))
	}
	cfg.Coordinator, cfg.Members = c.Coordinator, Members(c)
	if c.Dial != nil {
		cfg.Dial = func(ctx context.Context, m metaetcd.MemberInfo) (*clientv3.Client, error) {
			return c.Dial(ctx, m.Name, m.Endpoints)
		}
	}
	return cfg, nil
}

// Members returns the members of c.
func Members(c configfile.Config) (members []metaetcd.Member) {
	for _, m := range c.Members {
		members = append(members, metaetcd.Member(m))
	}
	return members
}
