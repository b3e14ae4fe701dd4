package configfile

import (
	"cmp"
	"context"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/metaetcd/metaetcd/internal/cluster/directory"
	"github.com/metaetcd/metaetcd/internal/cluster/topology"
	"github.com/metaetcd/metaetcd/internal/format"
)

// Config has the fields of metaetcd.Config that a file sets. The root package
// imports this one, so it does the conversion.
type Config struct {
	// File.Config leaves these three empty. Dialer.Connect sets them.
	Coordinator *clientv3.Client
	Members     []directory.Member // in the file's order
	Dial        DialFunc

	// Placement has the slots, the sharding and the rules.
	Placement topology.Spec

	AutoCompaction   AutoCompaction
	SpaceReserve     int
	MaxTxnOps        int
	MemberTxnOps     int
	MemberTimeout    time.Duration
	AwayTimeout      time.Duration
	CacheEntries     int
	LogBytes         int64
	ProgressInterval time.Duration
	Canary           bool
}

// ToPublic is that conversion, a func(Config) metaetcd.Config. This package cannot
// name the type. The root package sets it, so that package fromfile can call it
// although it is not part of the API.
var ToPublic any

// DialFunc returns a client for the endpoints that the topology records for a
// member. The coordinator's name is empty.
type DialFunc func(ctx context.Context, name string, endpoints []string) (*clientv3.Client, error)

// AutoCompaction has the fields of metaetcd.AutoCompaction.
type AutoCompaction struct {
	Period    time.Duration
	Revisions int64
}

// Handle is embedded in metaetcd.ConnConfig. It keeps what a file says beyond the
// public API, such as its serve section.
type Handle struct{ file *File }

// NewHandle returns the handle of a file.
func NewHandle(f *File) Handle { return Handle{f} }

func (h Handle) parsed() *File { return h.file }

// Of returns the file that a *metaetcd.ConnConfig was parsed from, or an empty one.
func Of(cfg interface{ parsed() *File }) *File { return cmp.Or(cfg.parsed(), &File{}) }

// CompletePlacement fills in what f and given omit from the recorded topology.
// given is f's placement, which a program may have changed. members are the
// configured members' names.
func (f *File) CompletePlacement(given topology.Spec, members []string, recorded format.TopologyRecord) topology.Spec {
	fits := func(spec topology.Spec) bool {
		_, err := topology.CheckConfig(recorded, members, spec)
		return err == nil
	}
	completed := given
	if !f.Has("segments") { // 0 is a value too
		completed.Policy.Segments = cmp.Or(given.Policy.Segments, recorded.Segments)
	}
	completed.Policy.Separator = cmp.Or(given.Policy.Separator, recorded.Separator)
	completed.Slots = cmp.Or(given.Slots, recorded.Slots)
	if len(given.Rules) == 0 {
		completed.Rules = topology.RulesOf(recorded)
	}
	if !recorded.HasChanged() || fits(completed) {
		return completed
	}
	// The file describes an earlier layout, and must not be mixed with this one.
	if !fits(given) {
		given.Slots = completed.Slots
	}
	return given
}
