// Package keyspace implements etcd's key ranges (range.go, range_set.go) and the
// placement of keys on members (ring*.go, rule.go). It
// does no I/O. Functions do not modify their arguments, but results may alias
// them.
//
// Keys hash to slots, and each slot belongs to one member. Placement has these
// invariants:
//
//   - It depends only on the set of member names, the number of slots, the
//     policy and the rules, so all processes agree on it without communicating.
//   - It is part of the storage format. Changing a hash function or its input
//     would make every stored key unreachable.
//   - When a member joins, keys move only to it. When a member leaves, only its
//     own keys move.
package keyspace
