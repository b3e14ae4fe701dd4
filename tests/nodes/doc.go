// Package nodes tests `metaetcd node` on real etcd servers, with TLS, while two
// processes write.
//
// Most tests give each host a network namespace, and need Linux with unshare, nsenter
// and ip. They log how long writes had to wait, and assert no time. With
// `-logs DIRECTORY`, the logs of all processes stay there.
//
// The tests in procedures_linux_test.go run the commands of docs/operations/node.md,
// and compare their output with the page.
package nodes
