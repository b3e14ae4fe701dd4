// Package throttle gives each etcd of a benchmark a slow disk or a slow
// processor of its own. It needs Linux, root, and the blkio or cpu controller
// of cgroup v1.
package throttle
