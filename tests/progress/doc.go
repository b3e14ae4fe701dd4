// Package progress checks that requests finish within a number of round trips, also during
// faults. It draws its scenarios, and runs them in simulated time. Begin with TestProgress.
package progress
