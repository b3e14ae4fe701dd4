// Package kube stores the resources of a Kubernetes API server in a meta
// cluster. It works with any server that is built on k8s.io/apiserver 0.34 to
// 0.38, and needs no change to Kubernetes.
//
// [Options] adds the flag --metaetcd-config to a server, and connects as
// [metaetcd.Connect] does. A program that has its own [metaetcd.Config] calls
// [Open] instead. Either way, the server's EtcdOptions then lead to the meta
// cluster, and [Store.ApplyTo] adjusts its health checks and metrics.
// [The guide] shows the calls in order, and the patch for a fork of Kubernetes.
//
// # How it works
//
// k8s.io/apiserver creates every etcd client through one function variable,
// which this package replaces; see [Hook]. That covers the resources, the
// compactor and the health checks, and also the parts of kube-apiserver that
// use no RESTOptionsGetter, such as its endpoint reconciler and its port
// allocator. The clients dial nothing, so a server starts while a member is
// unavailable.
//
// [Store.DeferPostStartHooks] keeps such a server alive until that member
// returns. k8s.io/apiserver offers no way to replace a post-start hook, so it
// overwrites an unexported field through an unsafe pointer, after checking the
// field's name and type. It does so in a fork that sets Hook too.
//
// # Feature gates
//
// [Options.Complete], [Open] and [Route] turn off ConsistentGetFromCache, a gate
// of Kubernetes 1.38, unless it has been set. With it, one unavailable member
// would fail or delay requests for objects on other members.
//
// # Health
//
// A server is ready if it can serve. The check etcd-readiness, in /readyz,
// fails only while the coordinator does not respond. A member's outage or alarm
// affects all servers alike, and must not empty a load balancer or the Service
// default/kubernetes.
//
// /healthz/metaetcd fails while [metaetcd.Client.Health] reports a problem
// other than a warning. It is not part of /healthz. It names the cluster, and
// so does the log.
//
// The check etcd, in /livez, /healthz and /readyz, fails only once the metaetcd
// client has stopped. A restart does not bring back an unavailable cluster, and
// would cost the server its caches.
//
// [The guide]: https://github.com/metaetcd/metaetcd/blob/main/docs/kubernetes/fork.md
package kube
