//go:build linux

package main

import (
	"fmt"
	"slices"
	"time"

	"github.com/metaetcd/metaetcd/tests/internal/floor"
	"github.com/metaetcd/metaetcd/tests/internal/throttle"
)

// series is a load and a limit, with which meta clusters of several sizes are
// compared with one etcd.
type series struct {
	name    string
	members []int

	// cores is the quota of each etcd, including the coordinator. If it is 0,
	// the disks are limited instead, and the coordinator is not.
	cores float64
	disk  throttle.Limits

	// syncDelay is added to each sync of the members and the plain etcd.
	syncDelay, coordinatorSyncDelay time.Duration
	etcdFlags                       []string // of the members and the plain etcd

	Workload
	writers int  // in each process, for each member
	fixed   bool // the writers do not grow with the members
	keys    int  // of all writers together; each has at least keysPerWriter

	defaultWindows bool // see rig.Target
	oneProgram     bool // the processes are clients in this program, and share its scheduler
	deployed       bool // the shipped three nodes are compared with an etcd of three servers
	steady         bool // it takes most of an hour, so it runs only if -run selects it, and in no tier

	warmup, duration time.Duration

	// floor returns the least throughput, as a multiple of one etcd's.
	floor func(members int) floor.Floor
	// readLatency limits each process's medians of gets, lists and events, as multiples of etcd's.
	readLatency floor.Floor
}

var allSeries = slices.Concat(steadyRuns, realDisks, slowEtcds)

// onP10 returns a series of 600 writers on an aged database under constant compaction.
func onP10(name string, atLeast float64, change func(*series)) series {
	s := series{
		name: name, members: []int{4}, disk: throttle.P10, syncDelay: throttle.SSDSync,
		Aged: true, Compact: 10 * time.Second, Probed: true, writers: 200, fixed: true, keys: 60_000,
		warmup: time.Minute, duration: 2 * time.Minute, floor: always(atLeast),
	}
	change(&s)
	return s
}

// compactionInterval is kube-apiserver's default.
const compactionInterval = 5 * time.Minute

// steadily returns a series of the headline, which has no floor. A compaction keeps
// the last interval's history, so the first one ends the second interval. The
// measurement begins there, and lasts for three intervals.
func steadily(name string, deployed bool) series {
	return onP10(name, 0, func(s *series) {
		s.steady = true
		s.deployed = deployed
		s.Compact = compactionInterval
		// One etcd fills 8 GiB before its first compaction, and space is not what this measures.
		s.etcdFlags = []string{fmt.Sprint("--quota-backend-bytes=", int64(32<<30))}
		s.warmup = 2 * compactionInterval
		s.duration = 3 * compactionInterval
		s.floor = func(int) floor.Floor { return floor.Floor{} }
	})
}

var steadyRuns = []series{steadily("steady", false), steadily("steady, as deployed", true)}

// lightLoad is about 150 updates a second, with 10 writers in each process.
var lightLoad = Workload{Pause: 180 * time.Millisecond, Probed: true}

// realDisks are the series on disks that are sold.
var realDisks = []series{
	onP10("P10", 3, func(*series) {}),
	onP10("P10, as deployed", 2, func(s *series) {
		s.deployed = true
		s.warmup, s.duration = 40*time.Second, 80*time.Second
	}),
	onP10("P10, tuned", 2, func(s *series) {
		s.etcdFlags = []string{"--backend-bbolt-freelist-type=array", "--backend-batch-interval=1s"}
		s.warmup, s.duration = 40*time.Second, 80*time.Second
	}),
	onP10("P10, no compaction", 2, func(s *series) {
		s.Compact = 0
		s.warmup, s.duration = 2*time.Second, 8*time.Second // Longer runs use up the scattered pages.
	}),
	{
		// The cores are the limit here. It has ten runs, because a stream that lags does so by chance.
		name: "P10, fresh", members: slices.Repeat([]int{4}, 10), disk: throttle.P10, oneProgram: true,
		Probed: true, writers: 200, fixed: true,
		warmup: 2 * time.Second, duration: 8 * time.Second, floor: always(0.7), readLatency: floor.AtMost(3),
	},
	{
		name: "slow syncs", members: []int{4}, syncDelay: 20 * time.Millisecond,
		Probed: true, writers: 32, fixed: true,
		warmup: 2 * time.Second, duration: 8 * time.Second, floor: always(0.6),
	},
	{
		name: "slow syncs, light load", members: []int{3}, syncDelay: 10 * time.Millisecond,
		Workload: lightLoad, writers: 10, fixed: true,
		warmup: 2 * time.Second, duration: 8 * time.Second, floor: always(0.8),
	},
	{
		name: "slow syncs, the coordinator too", members: []int{3}, syncDelay: 10 * time.Millisecond,
		coordinatorSyncDelay: 10 * time.Millisecond,
		Workload:             lightLoad, writers: 10, fixed: true,
		warmup: 2 * time.Second, duration: 8 * time.Second, floor: always(0.6),
	},
}

// slowEtcds are the series whose etcds are so slow that two cores can run many of them.
var slowEtcds = []series{
	{
		name: "disks", members: []int{1, 2, 4, 8}, disk: throttle.Limits{Bytes: 1 << 20}, writers: 128,
		warmup: 6 * time.Second, duration: 12 * time.Second, floor: perMember(0.9),
	},
	{
		name: "guarded writes", members: []int{1, 2, 4, 8}, disk: throttle.Limits{Bytes: 1 << 20}, writers: 128,
		Guarded: true,
		warmup:  6 * time.Second, duration: 12 * time.Second, floor: perMember(0.8),
	},
	{
		name: "two members in each write", members: []int{2, 4, 8}, disk: throttle.Limits{Bytes: 1 << 20}, writers: 16, keys: 60_000,
		Pairs: true, warmup: 6 * time.Second, duration: 12 * time.Second, floor: perMember(0.4),
	},
	{
		// This series and the next have slower disks, so that two cores can serve more etcds.
		name: "slower disks", members: []int{16, 32}, disk: throttle.Limits{Bytes: 256 << 10}, writers: 24,
		warmup: 15 * time.Second, duration: 20 * time.Second, floor: perMember(0.8),
	},
	{
		name: "slowest disks", members: []int{64}, disk: throttle.Limits{Bytes: 128 << 10}, writers: 12,
		warmup: 25 * time.Second, duration: 20 * time.Second, floor: perMember(0.8),
	},
	{
		name: "CPUs", members: []int{1, 2, 4, 8}, cores: 0.1, writers: 128,
		warmup: 4 * time.Second, duration: 8 * time.Second, floor: perMember(1.2),
	},
	{
		name: "CPUs, fixed writers", members: []int{1, 2, 4, 8}, cores: 0.1, writers: 128, fixed: true,
		warmup: 4 * time.Second, duration: 8 * time.Second, floor: perMember(1.2),
	},
	{
		name: "CPUs, with reads", members: []int{1, 2, 4, 8}, cores: 0.1, writers: 128, Mixed: true,
		warmup: 4 * time.Second, duration: 8 * time.Second, floor: perMember(1.2),
	},
}

func always(ratio float64) func(int) floor.Floor {
	return func(int) floor.Floor { return floor.AtLeast(ratio) }
}

func perMember(ratio float64) func(int) floor.Floor {
	return func(members int) floor.Floor { return floor.AtLeast(ratio * float64(members)) }
}

// writersOn returns the writers of each process on the given number of members,
// or on the plain etcd if that is 0.
func (s series) writersOn(members int) int {
	if s.fixed {
		return s.writers
	}
	return s.writers * max(members, 1)
}
