// Package syncutil provides the concurrency helpers that the other packages
// share:
//
//   - [Stopper] ties goroutines and contexts to a component's lifecycle.
//   - [Join] and [Until] make a context that also ends when others do.
//   - [Pause], [Await], [Wake] and [Gather] let goroutines wait for each other.
//   - [Retry], [Backoff] and [Cooldown] pace work after failures.
//   - [Outage] and [Outages] let a series of failures be logged once.
//   - [Batcher] combines concurrent calls into shared requests.
//   - [Latches] are locks in memory, which make the conflicting transactions of one
//     process wait for each other.
//   - [FanOut] runs calls concurrently and waits for them.
//   - [Quickest] asks one source after another, and takes the first result.
//   - [Stragglers] tells when some of several concurrent requests are taking much
//     longer than the fastest.
//   - [AwakeTimer] counts only the time in which the process gets to run.
//   - [Watermark] is a number that only rises.
//   - [LRU] is a cache of limited size.
package syncutil
