// Package syncutil provides the concurrency helpers that the other packages
// share:
//
//   - [Stopper] ties goroutines and contexts to a component's lifecycle.
//   - [Retry], [Backoff] and [Cooldown] pace work after failures.
//   - [Outage] and [Outages] let a series of failures be logged once.
//   - [Batcher] combines concurrent calls into shared requests.
//   - [Latches] queues the cross-member transactions of one process.
//   - [FanOut] runs calls concurrently and waits for them.
package syncutil
