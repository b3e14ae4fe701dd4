//go:build !linux

// Command tuning needs Linux, where it throttles the disk of every etcd.
package main

import "log"

func main() { log.Fatal("disks can only be throttled on Linux") }
