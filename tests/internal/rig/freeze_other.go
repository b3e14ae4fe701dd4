//go:build !unix

package rig

import "errors"

var errNoSignals = errors.New("processes cannot be stopped on this system")

// Freeze suspends the server's process until Thaw.
func (s *Server) Freeze() error { return errNoSignals }

// Thaw ends Freeze.
func (s *Server) Thaw() error { return nil }

// Freeze suspends the child until Thaw.
func (c *Child) Freeze() error { return errNoSignals }

// Thaw ends Freeze.
func (c *Child) Thaw() error { return nil }
