//go:build !linux

// Command overload needs Linux, where it limits and measures memory.
package main

import "log"

func main() { log.Fatal("memory can only be limited on Linux") }
