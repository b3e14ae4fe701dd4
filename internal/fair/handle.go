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

// Handle is embedded in metaetcd.Client. It lets the command reach the client's
// Process without adding to the public API.
type Handle struct{ sharing Process }

// NewHandle returns a Handle for p.
func NewHandle(p Process) Handle { return Handle{p} }

func (h Handle) fairProcess() Process { return h.sharing }

// Holder is a type that embeds a Handle, such as *metaetcd.Client.
type Holder interface{ fairProcess() Process }

// ProcessOf returns the Process of a client.
func ProcessOf(client Holder) Process { return client.fairProcess() }
