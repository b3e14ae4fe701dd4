// Package format defines the bytes that metaetcd stores on a member: the header
// in front of every user value (header.go), the reserved records, whose keys
// begin with byte 0x00 (record.go, lease.go, txn.go, topology.go, import.go),
// and manifests (manifest.go). It does no I/O. See
// docs/architecture/storage.md.
//
// Invariants of records:
//
//   - Numbers are big-endian and of fixed width, so etcd's value compare orders
//     them.
//   - A stored user value is longer than 8 bytes and starts with its stamp. So
//     Value > Number(X) means stamp >= X, and Value < Number(X) means stamp < X.
//   - The records that every process watches sort before Unfollowed. Every
//     member transaction of metaetcd puts or deletes one of them, so a member
//     revision that does not is a foreign write.
//
// A manifest lists the stamps that a member transaction carries, with the
// outcome of each and the keys that it touched. A process that watches a
// member's manifests learns of every stamp there without watching user keys.
//
// Invariants of manifests:
//
//   - Every member transaction that carries stamps puts a manifest at
//     KeyManifest, and one more for each operation of a nested batch. Together,
//     the manifests of a member revision mark all of its stamps.
//   - A stamp appears once among the manifests of a revision.
//   - Names are in the order of the operations, which is also the order of the
//     revision's events.
//   - Equal marks have equal encodings.
package format
