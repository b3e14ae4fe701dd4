// Package snapshot writes a meta cluster at one revision to a file in etcd's
// snapshot format, while clients write and compact. `etcdutl snapshot restore`
// turns the file into a plain etcd. `metaetcd import` reads it with Restore.
//
//	snap, err := snapshot.Take(ctx, client, service.AuthOf(client), dir) // reads everything
//	defer snap.Close()
//	_, err = snap.WriteTo(w) // the database, then its SHA-256
//
//	hash, err := snapshot.Hash(ctx, client, revision, dir)
//
// Hash returns the same value as Maintenance.HashKV on a plain etcd that was
// compacted at that revision, such as one restored from its snapshot.
//
// Keys are read in pages and sorted by revision on disk, so memory use does not
// grow with the store. The temporary files shrink as the snapshot grows, so both
// together take about its size, plus the writes made meanwhile. They go in dir, or in
// the system's temporary directory if dir is empty.
//
// [Follow] keeps a snapshot current until the operator cuts over to a plain etcd.
package snapshot
