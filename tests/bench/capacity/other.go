//go:build !linux

// Command capacity needs Linux, where it reads the memory of a process.
package main

import "log"

func main() { log.Fatal("the memory of a process can only be read on Linux") }
