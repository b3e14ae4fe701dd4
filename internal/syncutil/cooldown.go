package syncutil

import "sync"

// Cooldown suspends an optimization for a number of operations after it has
// failed. Each failure doubles the length of the next cooldown, and each
// success shortens it by one. It is safe for concurrent use.
type Cooldown struct {
	minLength, maxLength int

	mu        sync.Mutex
	remaining int // operations left in the current cooldown
	next      int // length of the next cooldown
}

// NewCooldown returns an inactive Cooldown whose length, in operations, stays
// between the given bounds.
func NewCooldown(minLength, maxLength int) *Cooldown {
	return &Cooldown{minLength: minLength, maxLength: maxLength, next: minLength}
}

// Remaining returns how many more operations must skip the optimization.
func (c *Cooldown) Remaining() int {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.remaining
}

// Active reports whether the next operation must skip the optimization.
func (c *Cooldown) Active() bool { return c.Remaining() > 0 }

// Skip counts one operation and reports whether it must skip the optimization.
func (c *Cooldown) Skip() bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.remaining == 0 {
		return false
	}
	c.remaining--
	return true
}

// Fail starts a cooldown and doubles the length of the next one.
func (c *Cooldown) Fail() {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.remaining, c.next = c.next, min(2*c.next, c.maxLength)
}

// Succeed shortens the next cooldown by one operation.
func (c *Cooldown) Succeed() {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.next = max(c.next-1, c.minLength)
}

// Suspend makes at least the minimum number of operations skip the
// optimization. Unlike Fail, it does not lengthen later cooldowns.
func (c *Cooldown) Suspend() {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.remaining = max(c.remaining, c.minLength)
}
