// Package wire sends requests to one etcd cluster, and deals with that cluster's
// slow, failed or misconfigured servers. The rest of metaetcd uses it to reach the
// members (the clusters that hold the keys) and the coordinator (the cluster that
// allocates revisions).
//
// The package calls etcd's protobuf services, below the clientv3 API. The application
// configures the underlying client, whose interceptors and service configuration may
// retry, limit or replace requests. For example, an interceptor might resend a put
// whose response was lost, and etcd would then apply the put twice. [Once] prevents
// the second send.
//
// The files divide the work:
//
//   - client.go creates etcd clients, and twin.go gives the application's clients the
//     same settings.
//   - once.go sends a write at most once.
//   - hedge.go sends a slow read again while the first attempt is still running, and
//     spread.go sends each attempt to another server.
//   - login.go lets concurrent calls share a login.
//   - chunked.go splits a read whose response is too large.
//   - servers.go avoids servers that hang, learner.go servers that have no leader,
//     and gate.go servers that are not what the configuration says they are.
//   - shortcut.go sends writes and linearizable transactions to the Raft leader.
//   - stream.go receives watch streams.
//   - askall.go sends a request to each server separately.
//   - scan.go limits the page size of bulk reads.
//   - retry.go has the policies by which callers retry requests.
//
// # Invariants
//
//   - A transaction that writes reaches the cluster at most once per call. If the
//     call fails, it returns the error of the attempt that may have reached the
//     cluster, and not the error of a later retry.
//   - If the caller has set an [Identity], which says what cluster it expects, a
//     request is sent over a connection only after the server has shown that identity
//     over the same connection.
package wire
