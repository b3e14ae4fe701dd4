//go:build !linux

// Command neighbour needs Linux, where it throttles the disk of an etcd.
package main

import "fmt"

func main() { fmt.Println("skipped: disks can only be throttled on Linux") }
