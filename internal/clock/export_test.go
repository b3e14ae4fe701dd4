package clock

// SeenAsHeld reports whether allocations and reads see the clock as held.
func (c *Clock) SeenAsHeld() bool { return c.epoch.Load().ownership.Held }
