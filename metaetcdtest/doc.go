// Package metaetcdtest runs a meta cluster inside a test. A meta cluster consists of
// members, which are etcd clusters that each store some of the keys, and a
// coordinator, which is an etcd cluster that allocates revisions. Here they are real
// etcd servers, embedded in the test's process and listening on loopback ports. The
// servers are removed when the test ends. Any error in starting or controlling them
// fails the test.
//
//	func TestController(t *testing.T) {
//		cluster := metaetcdtest.New(t, 3)
//		cli := cluster.Client(t)
//
//		_, err := cli.Put(t.Context(), "/jobs/1", "queued")
//		…
//	}
//
// The package also injects faults. Clients reach each server through a TCP
// proxy that can delay, block or reset traffic. A server can be stopped, wiped
// and restarted.
//
//	cluster.Members[0].Delay(5 * time.Millisecond) // a distant member
//	cluster.Members[1].Cut()                       // a silent partition
//	cluster.Coordinator.Stop()                     // lose the coordinator's data
//	cluster.Coordinator.Wipe()
//	cluster.Coordinator.Start()                    // restart it empty
//
// A restarted server keeps its addresses and its etcd cluster ID, even if its data
// was wiped. [Node.Unmount] takes a stopped cluster's data away until [Disk.Mount]
// puts it back. [Node.Restore] replaces the data, for example with a snapshot.
//
// To run other versions of etcd, see [WithEtcdBinaries]. To kill or freeze
// servers, see [WithProcesses]. For TLS and etcd's auth, see [WithSecurity].
// To share one cluster among the tests of a package, see [Start].
//
// # Disk space
//
// All files are under TMPDIR. Each embedded server preallocates 122 MiB for its
// write-ahead log, and etcd can change that size only for the whole process. If the
// environment variable METAETCDTEST_SMALL_WAL is not empty when the process starts,
// every embedded etcd preallocates 8 MiB instead, including any etcd that your own
// code embeds. This line at the start of TestMain has the same effect:
//
//	wal.SegmentSizeBytes = 4 << 20 // go.etcd.io/etcd/server/v3/storage/wal
package metaetcdtest
