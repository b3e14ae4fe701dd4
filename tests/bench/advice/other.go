//go:build !linux

// Command advice needs Linux, where it throttles the disk of an etcd.
package main

import "log"

func main() { log.Fatal("disks can only be throttled on Linux") }
