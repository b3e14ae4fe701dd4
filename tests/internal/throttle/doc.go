// Package throttle gives each etcd of a benchmark a slow disk or a slow
// processor of its own. It needs Linux, root, and cgroup v1 or v2.
package throttle
