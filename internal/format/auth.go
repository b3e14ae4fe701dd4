package format

import (
	"fmt"
	"math"
)

// The records of users and roles. They are always written together. Both are
// absent until the first change.
const (
	// KeyAuth holds the AuthVersion. It is small, so that it can be read for
	// every request, and watched, so that a change is no foreign write.
	KeyAuth = "\x00auth"
	// KeyAuthState holds the users and roles. It has password hashes: never log
	// or print its value.
	KeyAuthState = Unfollowed + "auth"
)

// MaxAuthBytes limits the value of KeyAuthState, so that it fits into one
// request with etcd's default settings.
const MaxAuthBytes = 1 << 20

// AuthVersion identifies one state of the users and roles. The zero value stands
// for absent records.
type AuthVersion struct {
	Generation int64 // rises by one with each change
	// Nonce tells a writer whose response was lost whether the change is its own.
	Nonce string
}

// Encode returns Number(v.Generation) followed by the nonce, which must not be
// empty. It therefore sorts above the Number of its generation, and below the next.
func (v AuthVersion) Encode() []byte { return append(Number(v.Generation), v.Nonce...) }

// ParseAuthVersion decodes Encode.
func ParseAuthVersion(b []byte) (AuthVersion, error) {
	generation, err := ParseNumber(b)
	if err != nil || len(b) == 8 || generation < 1 || generation == math.MaxInt64 {
		return AuthVersion{}, fmt.Errorf("%w: auth of %d bytes", ErrMalformed, len(b))
	}
	return AuthVersion{Generation: generation, Nonce: string(b[8:])}, nil
}

// Auth is the users and roles of a meta cluster. The library does not interpret
// State.
type Auth struct {
	AuthVersion
	State []byte
}
