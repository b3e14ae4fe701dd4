// Package nodes tests `metaetcd node` on real etcd servers, with TLS, while two
// processes write.
//
// Most tests give each host a network namespace, and need Linux with unshare, nsenter
// and ip. They log how long writes had to wait, and assert no time. With
// `-logs DIRECTORY`, the logs of all processes stay there.
//
// The manual's pages are tests too. page_linux_test.go types the commands of their
// console blocks into a terminal on each host, and compares the output with the page:
//
//   - TestRunbooks causes each incident of incidents_linux_test.go, and follows its page
//     in docs/runbooks. With `-hold DIRECTORY`, it lets a person do that instead.
//   - TestTutorial and TestReadme follow those pages.
//   - procedures_linux_test.go follows the planned changes of docs/operations/node.md.
package nodes
