// Package metaetcdtest runs a meta cluster inside a test. The coordinator and
// the members are real etcd servers, embedded in the test's process and
// listening on loopback ports. They are removed when the test ends. Any error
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
//	cluster.Coordinator.Stop()                     // lose the clock
//	cluster.Coordinator.Wipe()
//	cluster.Coordinator.Start()                    // restart it empty
//
// A restarted server keeps its addresses and its etcd cluster ID, even if it
// was wiped. [Node.Unmount] takes its data away until it is mounted again, and
// [Node.Restore] gives it that of a snapshot.
//
// To run other versions of etcd, see [WithEtcdBinaries]. To kill or freeze
// servers, see [WithProcesses]. For TLS and etcd's auth, see [WithSecurity].
// To share one cluster among the tests of a package, see [Start].
//
// # Disk space
//
// All files are under TMPDIR. Each embedded server preallocates 122 MiB for its
// write-ahead log, which etcd can change only for the whole process. If the
// environment variable METAETCDTEST_SMALL_WAL is not empty when the process
// starts, every etcd in it preallocates 8 MiB, including your own. This line at
// the start of TestMain does the same:
//
//	wal.SegmentSizeBytes = 4 << 20 // go.etcd.io/etcd/server/v3/storage/wal
package metaetcdtest
