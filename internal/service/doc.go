// Package service implements etcd's KV, Watch and Lease services on a process.
// A service validates a request, hands it to the current engine, and converts
// its error. The public client calls the services through package bridge, and a
// gRPC server calls them directly. [Status] describes the process to etcd's clients.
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
