// Package arch contains only tests of the repository's structure. They check
// that imports follow the table in arch_test.go, that every public entry point
// has a runnable example, that no document has a broken relative link, and that
// the invariants in testdata/invariants.txt have tests.
package arch
