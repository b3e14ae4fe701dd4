// Package hosts boots Debian hosts with a real systemd, in namespaces of one machine.
//
// It needs Linux with overlayfs and cgroup v2, root, util-linux, iproute2, and a tree
// that scripts/debian.sh has made. Each host's root is an overlay on that tree.
//
// The hosts share a network that has no way out. They see /sys and the machine's
// sysctls read-only, no disk device, and only a cgroup of their own. That keeps a
// well-behaved system from changing the machine; it is no sandbox for hostile code.
// Their processes, mounts, cgroups and files end with the test, even if that is killed.
//
// The hosts differ from real machines in these ways:
//
//   - They share the machine's kernel and clock.
//   - A disk is a bind mount, and fsync does nothing.
//   - A power cut kills all processes and empties each tmpfs, but loses no write.
package hosts
