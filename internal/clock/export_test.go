package clock

// SeenAsHeld reports whether adds and reads currently find the clock held.
func (c *Clock) SeenAsHeld() bool { return c.epoch.Load().ownership.Held }
