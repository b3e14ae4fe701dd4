// Package kube stores the resources of a Kubernetes API server in a meta cluster:
// several etcd clusters that behave as one. The clusters that store the keys are
// called members, and the cluster that allocates revisions is the coordinator. The
// package works with any server that is built on k8s.io/apiserver 0.34 to 0.38, and
// needs no change to that module.
//
// [Options] adds the flag --metaetcd-config to an API server, and connects to the
// clusters in that file as [metaetcd.Connect] does. A program that builds its own
// [metaetcd.Config] calls [Open] instead. Either way, the server's EtcdOptions then
// point to the meta cluster, and [Store.ApplyTo] adjusts the server's health checks
// and metrics. The example shows the calls in order. [The guide] has the patch for a
// fork of Kubernetes.
//
// # How it works
//
// k8s.io/apiserver creates every etcd client through one function variable, which
// this package replaces; see [Hook]. The replacement provides the clients for the
// resources, the compactor and the health checks. It also serves the parts of
// kube-apiserver that use no RESTOptionsGetter, such as the endpoint reconciler and
// the port allocator. Creating these clients opens no network connection, so an API
// server can start while a member is unavailable.
//
// If an API server starts while a member is unavailable, its post-start hooks can
// time out and end the process. [Store.DeferPostStartHooks] delays those hooks until
// the member returns. k8s.io/apiserver offers no way to replace a post-start hook,
// so DeferPostStartHooks overwrites an unexported field through an unsafe pointer,
// after checking the field's name and type. The unsafe pointer is used even in a
// fork of Kubernetes that sets [Hook].
//
// # Feature gates
//
// [Options.Complete], [Open] and [Route] turn off ConsistentGetFromCache, a feature
// gate of Kubernetes 1.38, unless the operator has set it explicitly. With the gate
// on, one unavailable member would fail or delay requests for objects on other
// members.
//
// # Health
//
// The check etcd-readiness, in /readyz, fails while the coordinator does not
// respond, but not when a member is down or has an alarm. A member's problem affects
// all API servers alike. If it made them unready, all of them would be removed from
// their load balancer and from the Service default/kubernetes, although they can
// still serve the objects on other members.
//
// The endpoint /healthz/metaetcd fails while [metaetcd.Client.Health] reports a
// problem other than a warning. Its failure does not make /healthz fail. Its
// response and the server's log both name the etcd cluster that has the problem.
//
// The check named etcd, in /livez, /healthz and /readyz, fails only once the
// metaetcd client has stopped permanently. The check ignores outages of etcd
// clusters, because restarting the API server would not end an outage, and would
// discard the server's caches.
//
// [The guide]: https://github.com/metaetcd/metaetcd/blob/main/docs/kubernetes/fork.md
package kube
