// Package fair divides a limited resource, such as the room in a write queue, among
// clients. Without it, one busy client could take all of the resource, and so could
// the requests that wait for one hung member (an etcd cluster that holds some of the
// keys). The write path and `metaetcd serve` use it for their limits.
//
// A [Flow] is the requests of one client that need the same members. [Shares] is a
// semaphore that tracks how much each flow holds. For example, in a Shares of 16, a
// flow with a thousand requests of size 1 gets 12, so another client's request still
// runs at once. [Keyed] has a Shares for each key, and a [Monitor] reports which
// flows wait. They decide only when a request runs, never its result.
//
// # Invariants
//
//   - All flows together never hold more than the semaphore's total.
//   - A single flow leaves a quarter of the total to other flows. All flows that need
//     the same members together leave a sixteenth.
//   - With [NewLimit], a flow may borrow the reserved quarter or sixteenth while it
//     is free, and the two rules above do not count what is borrowed. So one flow
//     holds at most the total, and all flows together at most a quarter more than the
//     total.
//   - Among waiting flows, the flow that holds least goes first. Flows that hold
//     equal amounts take turns.
//   - Smaller requests do not starve a large one.
//   - A request whose deadline is too close for it to finish goes after other waiting
//     requests. Otherwise an overloaded queue would serve only requests that are
//     about to expire. Such a request still does not wait behind another flow's
//     backlog.
//   - If a load was served within its deadlines before an outage, it is served within
//     them again afterwards: retries do not keep the queue overloaded.
package fair
