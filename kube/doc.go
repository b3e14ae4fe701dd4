// Package kube stores the resources of a Kubernetes API server in a meta
// cluster. It works with any server that is built on k8s.io/apiserver, and
// needs no change to Kubernetes.
//
// [Options] adds the flag --metaetcd-config to a server. A program that has its
// own [metaetcd.Config] calls [Open] instead. Either way, the server's
// EtcdOptions then lead to the meta cluster, and [Store.ApplyTo] adjusts its
// health checks and metrics.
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
// # Health
//
// The check etcd-readiness, in /readyz, fails while [metaetcd.Client.Health]
// reports a problem other than an outdated etcd. /readyz/etcd-readiness and the
// log name the cluster.
//
// The check etcd, in /livez, /healthz and /readyz, fails only once the metaetcd
// client has stopped. A restart does not bring back an unavailable cluster, and
// would cost the server its caches.
package kube
