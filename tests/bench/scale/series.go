//go:build linux

package main

import (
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

	warmup, duration time.Duration

	// floor returns that of the rate, as a multiple of one etcd's.
	floor func(members int) floor.Floor
}

var allSeries = []series{
	{
		name: "P10", members: []int{4}, disk: throttle.P10, syncDelay: throttle.SSDSync,
		Workload: Workload{Aged: true, Compact: 10 * time.Second, Probed: true}, writers: 200, fixed: true, keys: 60_000,
		warmup: time.Minute, duration: 2 * time.Minute, floor: perMember(0.75),
	},
	{
		name: "as deployed", members: []int{3}, disk: throttle.P10, syncDelay: throttle.SSDSync, deployed: true,
		Workload: Workload{Aged: true, Compact: 10 * time.Second, Probed: true}, writers: 200, fixed: true, keys: 60_000,
		warmup: time.Minute, duration: 2 * time.Minute, floor: perMember(2.0 / 3),
	},
	{
		name: "fresh", members: []int{4}, disk: throttle.P10, oneProgram: true,
		Workload: Workload{Probed: true}, writers: 200, fixed: true,
		warmup: 2 * time.Second, duration: 8 * time.Second, floor: perMember(0.2),
	},
	{
		name: "disks", members: []int{1, 2, 4, 8}, disk: throttle.Limits{Bytes: 1 << 20}, writers: 128,
		warmup: 6 * time.Second, duration: 12 * time.Second, floor: perMember(0.9),
	},
	{
		name: "guarded writes", members: []int{1, 2, 4, 8}, disk: throttle.Limits{Bytes: 1 << 20}, writers: 128, Workload: Workload{Guarded: true},
		warmup: 6 * time.Second, duration: 12 * time.Second, floor: perMember(0.8),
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
		name: "CPUs, with reads", members: []int{1, 2, 4, 8}, cores: 0.1, writers: 128, Workload: Workload{Mixed: true},
		warmup: 4 * time.Second, duration: 8 * time.Second, floor: perMember(1.2),
	},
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
