// Package ownership tests the clock's changes of hands: under load, and with something going wrong at each of their steps. The same scenarios run
// on etcds in memory, in simulated time, and on real servers.
package ownership
