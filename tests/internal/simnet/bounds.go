package simnet

import (
	"time"
)

// These are the bounds to which several suites hold the library.
const (
	// PresentBound is how soon every process must show a write to a healthy member.
	PresentBound = 2 * time.Second
	// HungServerDelay is what a request may lose to one hung server. A watch leaves the server
	// after 2 s, and the login for its next stream may reach the same server.
	HungServerDelay = 4 * time.Second
	// HungStartBound limits the start of a process and its first put, if a server begins to hang
	// meanwhile. Several steps in a row may each take a second or two to leave that server.
	HungStartBound = 8 * time.Second
)
