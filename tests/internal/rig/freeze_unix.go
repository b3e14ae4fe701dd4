//go:build unix

package rig

import "syscall"

// Freeze suspends the server's process until Thaw.
func (s *Server) Freeze() error { return syscall.Kill(s.PID, syscall.SIGSTOP) }

// Thaw ends Freeze.
func (s *Server) Thaw() error { return syscall.Kill(s.PID, syscall.SIGCONT) }

// Freeze suspends the child until Thaw.
func (c *Child) Freeze() error { return c.cmd.Process.Signal(syscall.SIGSTOP) }

// Thaw ends Freeze.
func (c *Child) Thaw() error { return c.cmd.Process.Signal(syscall.SIGCONT) }
