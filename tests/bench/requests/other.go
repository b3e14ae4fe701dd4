//go:build !linux

// Command requests needs Linux, where it reads the CPU clocks of other processes.
package main

import "log"

func main() { log.Fatal("the CPU clocks of other processes can only be read on Linux") }
