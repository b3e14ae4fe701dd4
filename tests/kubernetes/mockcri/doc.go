// Package mockcri is a container runtime for tests with a real kubelet. An
// image is a local program, which runs in mount, PID and UTS namespaces of its
// own, with its pod's volumes, environment and user. It sets no cgroups, limits
// or seccomp profile, and has neither exec nor logs.
//
// It needs Linux, and root in the namespaces that it runs in.
package mockcri
