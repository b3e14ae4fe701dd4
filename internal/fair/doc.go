// Package fair divides limited resources among flows, so that neither a noisy
// client nor a hung member takes all of one.
//
// A [Flow] is the requests of one client that need the same members. [Shares] is
// a semaphore that knows flows, [Keyed] has one for each key, and a [Monitor]
// reports who waits. They decide only when a request runs, never its result.
//
// # Invariants
//
//   - Flows never hold more than the total.
//   - One flow leaves a quarter to the others. All flows that need the same
//     members leave a sixteenth.
//   - With [NewLimit], they may borrow those parts, and the two rules above do not
//     count loans. So one flow holds the total at most, and all a quarter more.
//   - Of the flows that wait, the one that holds least goes first. Equal ones
//     take turns.
//   - Smaller requests do not starve a large one.
//   - A request that has too little time left to finish goes after the others.
//     Otherwise an overloaded queue would serve only requests that are about to
//     expire. It does not go after the backlog of another flow.
//   - A load that was served in time before an outage is served in time after it.
package fair
