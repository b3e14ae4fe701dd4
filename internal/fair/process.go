package fair

import "google.golang.org/protobuf/proto"

// Process is what a server needs from the library to share its own limits.
type Process interface {
	// MembersOf returns the members that a request of etcd's API may wait for. The
	// request need not be valid.
	MembersOf(req proto.Message) Members
	// AnyDown reports whether one of the members is known to be unavailable, or the
	// coordinator if requests for them need it.
	AnyDown(Members) bool
	// Meter is Monitor.Meter.
	Meter(limit string) *Meter
}
