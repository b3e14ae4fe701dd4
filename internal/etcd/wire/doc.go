// Package wire sends requests to one etcd cluster. It works on etcd's protobuf
// services, below the clientv3 API. The application configures the underlying
// client, whose interceptors and service configuration may retry, limit or
// replace requests.
//
// The package sends writes at most once (once.go), hedges slow reads
// (hedge.go), splits reads whose responses are too large (chunked.go), avoids
// servers that hang (servers.go), lack a leader (learner.go) or are wrong
// (gate.go), receives watch streams (stream.go), and asks each server on its
// own (askall.go). It limits the pages of scans (scan.go), and has the policies
// by which callers repeat requests (retry.go).
//
// # Invariants
//
//   - A transaction that writes reaches the cluster at most once per call. If
//     the call fails, its error is that of the attempt that may have reached
//     the cluster, not that of a later retry.
//   - With an [Identity], a call is sent only over a connection whose server has
//     shown that identity over the same connection.
package wire
