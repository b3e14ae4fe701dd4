// Package throttle gives each etcd of a benchmark a slow disk of its own. It
// needs Linux, root and the blkio controller of cgroup v1.
package throttle
