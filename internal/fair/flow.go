package fair

import (
	"context"
	"math/bits"
	"net"
	"strings"
)

// Client names the sender of a request. The zero value is the process itself.
type Client string

const connectionPrefix = "connection "

// User returns the Client of a user who has logged in.
func User(name string) Client { return Client("user " + name) }

// Connection returns the Client of a connection without a login.
func Connection(address string) Client { return Client(connectionPrefix + address) }

// String implements fmt.Stringer.
func (c Client) String() string {
	if c == "" {
		return "this process"
	}
	return string(c)
}

// group returns the name under which metrics count the client. A host's connections
// share one.
func (c Client) group() string {
	if address, ok := strings.CutPrefix(string(c), connectionPrefix); ok {
		if host, _, err := net.SplitHostPort(address); err == nil {
			return "host " + host
		}
	}
	return strings.ToValidUTF8(c.String(), "\uFFFD")
}

// Members is a set of members, with two marks. Members whose indexes differ by
// memberBits count as one.
type Members uint64

const memberBits = 62

const (
	// AnyMembers stands for members that are not known yet.
	AnyMembers = ^Members(0)
	// FurtherMembers marks a set that may be incomplete, which keeps its flow apart.
	FurtherMembers = Members(1 << 63)
	// Serializable marks reads that do not need the coordinator. The mark puts them in a
	// different flow from the requests that wait for the coordinator.
	Serializable = Members(1 << 62)
)

// MembersOf returns the set of the members with these indexes.
func MembersOf(indexes ...int) (set Members) {
	for _, i := range indexes {
		set |= 1 << (i % memberBits)
	}
	return set
}

// Len returns the number of members.
func (m Members) Len() int { return bits.OnesCount64(uint64(m &^ (FurtherMembers | Serializable))) }

// Flow is the requests of one client that need the same members.
type Flow struct {
	Client  Client
	Members Members
}

type clientKey struct{}

// WithClient returns a context whose requests count for c.
func WithClient(ctx context.Context, c Client) context.Context {
	return context.WithValue(ctx, clientKey{}, c)
}

// FlowOf returns the flow of a request that needs these members.
func FlowOf(ctx context.Context, members Members) Flow {
	c, _ := ctx.Value(clientKey{}).(Client)
	return Flow{Client: c, Members: members}
}
