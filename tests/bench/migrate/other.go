//go:build !unix

package main

import "log"

func main() { log.Fatal("the signal to cut over exists only on Unix") }
