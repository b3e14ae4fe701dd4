// Package freeze commits the next version of the topology in a freeze. Moves, repairs and
// the replacements of members and of the coordinator all use [Commit], which needs neither
// a clock nor an engine. See docs/architecture/resharding.md, and its model in tests/sim/reshard.
//
// survey.go reads the clusters before the freeze, commit.go has the freeze itself, and
// resume.go creates the next clock for callers that cannot leave that to the processes.
//
// # Invariants
//
//   - A freeze has one freezer, which commits at most one version.
//   - No member is raised after it has gone back, which would hide that.
//   - A version commits only while its home is in the epoch of the freeze. So a rebuild of
//     the clock either finds the commit, or has prevented it.
//   - A freeze that gives up no member loses no write, and may be abandoned at any step.
//   - Once a freeze that gives up members has raised another one, its version gets no clock,
//     even if they return. Only then are parts of transactions dropped.
//   - No read relies on a coordinator's clock once its successor has one.
package freeze
