// Package child runs the programs that a node starts: etcd and `metaetcd serve`.
//
// A [Program] forwards its child's output, delays the start of a child that keeps
// exiting, and notes whether etcd's last words blame its data.
package child
