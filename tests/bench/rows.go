package main

import (
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/metaetcd/metaetcd"
	"github.com/metaetcd/metaetcd/tests/internal/floor"
)

// groups are the rows of the table, with their floors.
var groups = []group{
	{load: loadKeys, tests: []test{
		{"put, 1 writer", by(1, put), ofMedian, floor.AtMost(2.2)},
		{"put, 16 writers", by(16, put), ofRate, floor.AtLeast(0.55)},
		{"put, 128 writers", by(128, put), ofRate, floor.AtLeast(1.2)},
		{"put, 512 writers", by(512, put), ofRate, floor.AtLeast(1.4)},
	}},
	{load: loadKeys, tests: []test{
		{"guarded put, 64 writers", by(64, guardedPut), ofRate, floor.AtLeast(0.7)},
	}},
	{tests: []test{
		{"put of new keys, 128 writers", by(128, putNew), ofRate, floor.AtLeast(1.2)},
	}},
	{tests: []test{
		{"create, 128 writers", by(128, create), ofRate, floor.AtLeast(1.25)},
	}},
	{tests: []test{
		{"update, 128 writers", by(128, update), ofRate, floor.AtLeast(1.5)},
	}},
	{tests: []test{
		{"get and update, 16 writers", by(16, getAndUpdate), ofRate, floor.AtLeast(0.47)},
		{"get and update, 64 writers", by(64, getAndUpdate), ofRate, floor.AtLeast(1)},
	}},
	{load: loadKeys, tests: []test{
		{"txn of 2 keys, 1 writer", by(1, putPairs(keyCount)), ofRate, floor.AtLeast(0.2)},
		{"txn of 2 keys, 16 writers", by(16, putPairs(keyCount)), ofRate, floor.AtLeast(0.17)},
		{"txn of 2 keys, 128 writers", by(128, putPairs(keyCount)), ofRate, floor.AtLeast(0.25)},
		{"txn of 2 of 10 hot keys, 1 writer", by(1, putPairs(hotKeys)), ofMedian, floor.AtMost(5.6)},
		{"txn of 2 of 10 hot keys, 16 writers", by(16, putPairs(hotKeys)), ofRate, floor.AtLeast(0.07)},
		{"txn of 2 of 10 hot keys, 128 writers", by(128, putPairs(hotKeys)), ofRate, floor.AtLeast(0.04)},
		{"swap of 2 keys, 1 writer", by(1, swapPairs), ofMedian, floor.AtMost(4.4)},
		{"swap of 2 keys, 16 writers", by(16, swapPairs), ofRate, floor.AtLeast(0.2)},
		{"swap of 2 keys, 128 writers", by(128, swapPairs), ofRate, floor.AtLeast(0.25)},
	}},
	{load: loadKeys, tests: []test{
		{"get, 1 reader", by(1, get()), ofMedian, floor.AtMost(1.5)},
		{"get, 128 readers", by(128, get()), ofRate, floor.AtLeast(2)},
		{"serializable get, 1 reader", by(1, get(clientv3.WithSerializable())), ofRate, floor.AtLeast(0.55)},
		{"serializable get, 128 readers", by(128, get(clientv3.WithSerializable())), ofRate, floor.AtLeast(1.75)},
	}},
	{tests: []test{
		{"list of 1,000, 1 reader", by(1, list), ofRate, floor.AtLeast(0.7)},
		{"list of 1,000, 16 readers", by(16, list), ofRate, floor.AtLeast(0.55)},
	}},
	{sharding: metaetcd.Sharding{Segments: 3}, tests: []test{
		{"list of 1,000 on one member, 1 reader", by(1, list), ofRate, floor.AtLeast(0.65)},
		{"list of 1,000 on one member, 16 readers", by(16, list), ofRate, floor.AtLeast(0.7)},
	}},
	{processes: 2, load: loadKeys, tests: []test{
		{"puts of 2 processes, 16 writers", by(16, put), ofRate, floor.AtLeast(0.32)},
		{"puts of 2 processes, 128 writers", by(128, put), ofRate, floor.AtLeast(0.62)},
	}},
	{processes: 4, load: loadKeys, tests: []test{
		{"puts of 4 processes, 128 writers", by(128, put), ofRate, floor.AtLeast(0.45)},
	}},
	{processes: 3, tests: []test{
		{"swaps of 3 watching processes, 18 writers", by(18, watchAndUpdate), ofRate, floor.AtLeast(0.4)},
	}},
	{processes: 3, tests: []test{
		{"swaps of 3 watching processes, 96 writers", by(96, watchAndUpdate), ofRate, floor.AtLeast(0.72)},
	}},
	{processes: 3, distance: 2 * time.Millisecond, load: loadKeys, tests: []test{
		{"get beside writes, 3 processes, 2 ms away", getBesideWrites(6), ofMedian, floor.AtMost(3.4)},
	}},
	{processes: 4, tests: []test{
		{"puts of 3 processes watching 60 prefixes", putWatched(eachResource()...), ofRate, floor.AtLeast(0.54)},
	}},
	{processes: 4, tests: []test{
		{"puts of 3 processes watching 1 prefix", putWatched(resourcesPrefix), ofRate, floor.AtLeast(0.54)},
	}},
	{processes: 3, sharding: metaetcd.Sharding{Segments: 3}, tests: []test{
		{"create, delete in one slot, 3 processes", by(96, createAndDelete), ofRate, floor.AtLeast(0.7)},
	}},
	{processes: 3, placement: []metaetcd.Rule{{Prefix: "/registry/pods/", Segments: 4}}, tests: []test{
		{"create, delete in one rule, 3 processes", by(96, createAndDelete), ofRate, floor.AtLeast(0.7)},
	}},
	{processes: 2, tests: []test{
		{"txn of 100 new keys, 2 processes", by(32, putNewKeys(100)), ofRate, floor.AtLeast(0.18)},
	}},
	{processes: 2, tests: []test{
		{"txn of 2 new keys, 2 processes", by(32, putNewKeys(2)), ofRate, floor.AtLeast(0.13)},
	}},
	{processes: 2, tests: []test{
		{"grant, put, revoke, 2 processes", by(32, grantPutRevoke), ofRate, floor.AtLeast(0.11)},
	}},
	{processes: 10, tests: []test{
		{"counting on 10 keys, 10 processes", by(10, increment(hotKeys)), ofRate, floor.AtLeast(0.17)},
		{"counting on 1 key, 10 processes", inLongRounds(by(10, increment(1))), ofRate, floor.AtLeast(0.4)},
	}},
	{tests: []test{
		{"event after acknowledgement, 1 watcher", watch(1, sinceAck), ofMedianAbove(leastEventLatency), floor.AtMost(1.3)},
		{"event after acknowledgement, 100 watchers", watch(100, sinceAck), ofMedianAbove(leastEventLatency), floor.AtMost(1)},
		{"event after start of put, 1 watcher", watch(1, sincePut), ofMedian, floor.AtMost(2.1)},
		{"event after start of put, 100 watchers", watch(100, sincePut), ofMedian, floor.AtMost(1.2)},
	}},
}
