// Package arch contains only tests of the repository's structure. They check
// that imports follow the table in arch_test.go, that every public entry point
// has a runnable example, and that no document has a broken relative link or
// cites a missing test.
package arch
