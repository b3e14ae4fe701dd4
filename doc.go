// Package metaetcd makes several etcd clusters behave as one.
//
// A [Client] implements [clientv3.KV], [clientv3.Watcher] and [clientv3.Lease].
// It spreads one keyspace over several clusters, keeps a single revision across
// them, and merges their watches. It needs no proxy or server of its own: your
// program talks to the etcd clusters directly.
//
// # Model
//
// A meta cluster has three parts:
//
//   - Members are etcd clusters that store the keys. Each key lives on exactly
//     one member, which a [Rule] or [Sharding] derives from the key. A write is
//     as durable as its member.
//   - The coordinator is one more etcd cluster. It allocates revisions and
//     keeps the timers of leases. It needs no backup, because any process can
//     rebuild the clock and the leases from the members.
//   - Processes are programs that hold a [Client]. They have no leader, and any
//     of them may start, stop or crash at any time.
//
// A write gets its revision from the coordinator before it commits on its
// member. Writes therefore commit out of order, and some never commit because
// their process crashed. Each process watches the members and tracks the closed
// revision ([Client.ClosedRevision]): every write at or below it has committed
// or never will. Later revisions are served for a range as soon as they are
// closed on that range's members, so an unavailable member does not block the
// others.
//
// # Guarantees
//
// The guarantees of etcd hold across all members:
//
//   - Reads, writes and transactions are strictly serializable. They take
//     effect one at a time, in revision order, each between its call and its
//     return. Only reads with [clientv3.WithSerializable] may be stale.
//   - A list is complete at the revision in its header. A watch from the next
//     revision delivers every later event once and in order. The events of one
//     revision arrive together.
//   - A transaction is atomic, even if its keys are on several members and its
//     process crashes.
//   - A write takes effect at most once, even if requests or responses are
//     lost. The caller learns the outcome unless its context ends first, or
//     the error is [ErrUnknownOutcome].
//   - An acknowledged write lasts as long as its member's data. Losing the
//     coordinator loses nothing.
//   - Responses, validation and options match etcd's. Where etcd has an error
//     for a condition, the client returns that error from package rpctypes.
//
// The manual lists the [differences from a single etcd], and explains
// [the protocol].
//
// # Usage
//
// [Connect] reads the configuration file that the metaetcd command uses too. The
// first call creates the meta cluster. Later calls check that their file matches
// it.
//
//	c, err := metaetcd.Connect(ctx, "metaetcd.yaml")
//	if err != nil {
//		return err
//	}
//	defer c.Close()
//
// To add a password, a tls.Config or gRPC options from memory, call [ReadConfig]
// or [ParseConfig], change the result, and pass it to [ConnectConfig].
//
// Then use the client like any etcd client:
//
//	put, err := c.Put(ctx, "/jobs/1", "new")
//	list, err := c.Get(ctx, "/jobs/", clientv3.WithPrefix())
//	next := clientv3.WithRev(list.Header.Revision + 1)
//	for resp := range c.Watch(ctx, "/jobs/", clientv3.WithPrefix(), next) {
//		…
//	}
//
// For code that takes a *clientv3.Client, such as etcd's concurrency package,
// call [Client.NewEtcdClient]. A lock lists its prefix, so place locks on one
// member with a [Rule]; [Client.MembersOf] says where keys live. To serve clients
// in other languages, use [Client.Register] with a gRPC server.
//
// [The guide] covers locks, watches, retries, compaction, shutdown and tests.
//
// Package github.com/metaetcd/metaetcd/kube puts a Kubernetes API server on a
// meta cluster. The command `metaetcd serve` is a complete server, and adds etcd's
// users and roles. The library checks no users.
//
// [Client.AddMember], [Client.RemoveMember] and [Client.Reshard] change the
// members and the placement while all processes run. Each follows the change, and
// its configuration file stays valid while one of the members in it still runs at
// the listed endpoints.
//
// Set Logger, Metrics and Tracing in [Config] to observe a Client.
// The manual explains [what to monitor].
//
// # Errors
//
// Besides etcd's errors, [errors.Is] and [errors.As] find these:
//
//   - [*TopologyError]: [Connect], [New] or [Client.Reshard] rejected the
//     configuration or the state of the clusters. Its Kind gives the reason, such
//     as [ErrConfig], [ErrSameCluster] or [ErrNotEmpty].
//   - [*MemberError]: one cluster is out of space, denies permission or does
//     not respond. The error names the cluster and wraps etcd's error. Callers
//     that use [Client.NewEtcdClient], [Client.Install] or [Client.Register] get
//     only etcd's error.
//   - [*ForeignKeyError]: another client has written directly to a member.
//   - [*WrongCoordinatorError], [*ForeignCoordinatorError]: the coordinator is
//     not the recorded one, or it serves another meta cluster.
//   - [ErrUnknownOutcome]: the client cannot tell whether a write committed.
//     The same is true of a write whose context has ended.
//   - [ErrClosed]: the Client is closed.
//
// # Requirements
//
//  1. Start each etcd cluster with its own --initial-cluster-token. The client
//     tells clusters apart by the ID that etcd derives from the token.
//  2. Let only metaetcd write to the members. A direct write has no revision in
//     the meta cluster, so that member is unavailable until `metaetcd repair`
//     has undone it. etcd's authentication can [prevent direct writes].
//  3. Give requests a deadline. A request that needs an unavailable cluster
//     waits until its context ends or the Client is closed, unless it uses
//     [clientv3.WithRequireLeader]. Config.AwayTimeout also limits how long
//     reads and watches wait for a member.
//  4. Set Config.AutoCompaction, or call [Client.Compact] regularly from any
//     process.
//  5. Drain the channels of watches and keep-alives, as with clientv3.
//  6. Never restore the coordinator from a backup; start it empty. A member
//     that was restored or wiped is unavailable until `metaetcd member replace`.
//
// # Using your own etcd clients
//
// [New] takes one etcd client for each cluster instead of a file. The caller then
// does what Connect would:
//
//  1. Configure TLS and credentials. Set DialKeepAliveTime and
//     DialKeepAliveTimeout, so that the clients detect a silent network partition.
//  2. Set Config.Dial. Otherwise the process blocks every move that adds a
//     member, and cannot follow a replacement.
//  3. Call [Client.Close] before closing the etcd clients.
//
// [differences from a single etcd]: https://github.com/metaetcd/metaetcd/blob/main/docs/compatibility.md
// [the protocol]: https://github.com/metaetcd/metaetcd/blob/main/docs/architecture/overview.md
// [The guide]: https://github.com/metaetcd/metaetcd/blob/main/docs/library.md
// [what to monitor]: https://github.com/metaetcd/metaetcd/blob/main/docs/operations/monitor.md
// [prevent direct writes]: https://github.com/metaetcd/metaetcd/blob/main/docs/operations/secure.md
package metaetcd
