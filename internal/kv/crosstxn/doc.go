// Package crosstxn runs the transactions that one request to one member cannot carry: those whose keys lie on several members, that
// are too long for one request, that put and delete the same key, or that have lost to other writers too often.
//
// # The idea
//
// The writer locks what the transaction touches, member by member, and reads it under the locks. It evaluates the transaction on what it
// read, takes a stamp, and writes the decision on one member, the primary, in the same request as the primary's own part:
// from then on the transaction has happened, with that stamp. Then every member takes its parts, and with the last of them its
// locks go. The decision is removed when no part is left.
//
//	primary   read       ── decide + first part ───────────── remove the decision
//	others    lock, read                        ── parts, in order
//
// Mostly the primary need not be locked: the decision demands that its keys are as they were read. Where somebody else was met, or more than
// single keys are concerned, it is locked as well, and first. Who has met somebody locks all in the order of members.
// Simple transactions that arrive while others are on their way share all of this: see ferry.
//
// The writer may die anywhere. Then the other processes see its locks in the members' streams, and finish what it began.
//
// # Invariants
//
//   - A decision lands only while the primary is as it was locked or read, in the epoch of the locks, and while nobody has given the transaction up.
//   - Nothing changes a user's key before the decision; after it, nobody gives the transaction up. Every part takes effect once, however
//     often and by whomever it is sent, and those of one member are sent in their order.
//   - Others take locks only after they have given the transaction up, by a note in the place of its decision: there is one or the other.
//   - Who waits for a lock holds none, except on the way to a whole member, and those lock one member after the other, in the order of
//     members. So nobody waits in a circle.
//   - A decision is removed only after all parts were taken. One that is left behind does no harm: applying it again changes nothing.
//   - Others leave a transaction alone for as long as its locks ask for (its patience), and no less than for the present grace.
//     A writer whose locks were taken from it asks for twice as much the next time.
//
// [Runner.Run] is the writer's side. [Runner.NewResolver] and [Runner.FinishDecided] are that of the processes which find
// what a writer has left.
package crosstxn
