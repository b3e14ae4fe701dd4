// Package datadir reads and changes the files below a node's --data-dir: etcd's log and
// database, and the node's own markers and orders. disk.go lists the node's files.
//
// A [Disk] says where the files of one server are. [Disk.Read] describes them as a
// [rules.Data], on which functions such as [MoveAside] then act.
package datadir
