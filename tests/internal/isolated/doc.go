// Package isolated runs a test again in a process with Linux namespaces of its own.
package isolated
