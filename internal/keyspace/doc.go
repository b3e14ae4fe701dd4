// Package keyspace implements etcd's key ranges (range.go, range_set.go), and decides
// which member, or etcd cluster, holds each key (ring*.go, rule.go). Reads, writes
// and watches ask a [Ring] where to go. The package does no I/O. Functions do not
// modify their arguments, but results may share memory with them.
//
// Each key hashes to a bucket, called a slot, and each slot belongs to one member.
// The [Policy] says how much of the key is hashed. For example, with 3 segments, only
// /registry/pods/ of the key /registry/pods/default/web is hashed, so all pods are on
// one member. A [Rule] puts a prefix or a range on chosen members instead.
//
// The placement of keys has these invariants:
//
//   - Placement depends only on the set of member names, the number of slots, the
//     policy and the rules, so all processes agree on it without communicating.
//   - Placement is part of the storage format. Changing a hash function or its input
//     would make every stored key unreachable.
//   - When a member joins, keys move only to it. When a member leaves, only its
//     own keys move.
package keyspace
