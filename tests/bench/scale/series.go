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

	writers int  // in each process, for each member
	fixed   bool // the writers do not grow with the members
	mixed   bool // the writers also get and list
	guarded bool // each update also compares its process's leader key

	deployed bool // the shipped three nodes are compared with an etcd of three servers

	warmup, duration time.Duration

	// floor returns that of the rate, as a multiple of one etcd's.
	floor func(members int) floor.Floor
}

var allSeries = []series{
	{
		name: "disks", members: []int{1, 2, 4, 8}, disk: throttle.Limits{Bytes: 1 << 20}, writers: 128,
		warmup: 6 * time.Second, duration: 12 * time.Second, floor: perMember(0.9),
	},
	{
		name: "guarded writes", members: []int{1, 2, 4, 8}, disk: throttle.Limits{Bytes: 1 << 20}, writers: 128, guarded: true,
		warmup: 6 * time.Second, duration: 12 * time.Second, floor: perMember(0.8),
	},
	{
		name: "as deployed", members: []int{3}, disk: throttle.Limits{Bytes: 2 << 20}, writers: 64, deployed: true,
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
		name: "CPUs, with reads", members: []int{1, 2, 4, 8}, cores: 0.1, writers: 128, mixed: true,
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
