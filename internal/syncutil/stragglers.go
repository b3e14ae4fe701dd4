package syncutil

import (
	"sync"
	"time"
)

// MinStraggle is the least delay for which a caller gives up on a member that it
// can do without.
const MinStraggle = 5 * time.Millisecond

// Stragglers tells when requests that were sent to several clusters at once are late.
// If the first response took the time d, the other requests are late after a further
// 2d, or after a further MinStraggle if that is longer. It is safe for concurrent
// use.
type Stragglers struct {
	began time.Time
	first sync.Once
	late  chan struct{}
}

// NewStragglers starts timing requests that are about to be sent.
func NewStragglers() *Stragglers { return &Stragglers{began: time.Now(), late: make(chan struct{})} }

// Responded records a response.
func (s *Stragglers) Responded() {
	s.first.Do(func() { time.AfterFunc(max(2*time.Since(s.began), MinStraggle), func() { close(s.late) }) })
}

// Late returns a channel that is closed once the remaining requests are late.
func (s *Stragglers) Late() <-chan struct{} { return s.late }
