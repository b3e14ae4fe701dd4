// Package service implements etcd's KV, Watch and Lease gRPC services on top of an
// engine.Process, which holds the components of one metaetcd client. A service
// validates a request, hands it to those components, and converts any error into the
// form that etcd's clients expect. For example, a Put goes to package write, and a
// Range to package read.
//
// The public client calls the services in process, through package bridge, and a gRPC
// server calls them directly. [Status] describes the process to etcd's clients.
package service

import "context"

// Errors converts the errors of a process to those that a service returns. Both
// methods return nil for nil.
type Errors interface {
	// Status gives err a gRPC status.
	Status(err error) error
	// OfRequest is Status for a request that may have waited for a cluster.
	OfRequest(ctx context.Context, err error) error
}
