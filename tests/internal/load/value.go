package load

import (
	"encoding/binary"
	"math/rand/v2"
	"sync/atomic"
)

// values counts the calls of Value.
var values atomic.Uint64

// Value returns size new bytes that cannot be compressed. Every run of a
// program gets the same sequence of values.
func Value(size int) string {
	var seed [32]byte
	binary.LittleEndian.PutUint64(seed[:], values.Add(1))
	value := make([]byte, size)
	_, _ = rand.NewChaCha8(seed).Read(value) // it never fails
	return string(value)
}
