//go:build linux

package main

import (
	"context"
	"encoding/json"
	"errors"
	"net"
	"net/rpc"
	"time"

	"github.com/metaetcd/metaetcd/tests/internal/rig"
)

const roleProcess = "process"

// assignment is the work of one process.
type assignment struct {
	Target  rig.Target
	Process int
	Writers int
	Mixed   bool
	Profile string // the file for a CPU profile; empty: none
}

// Window is the time that all processes count. They warm up until it begins.
type Window struct {
	From     time.Time
	Duration time.Duration
}

func (w Window) until() time.Time { return w.From.Add(w.Duration) }

func (w Window) contains(t time.Time) bool { return t.After(w.From) && t.Before(w.until()) }

// Report is what one process has measured.
type Report struct {
	Requests int64 // including the updates
	Updates  int64
	Events   int64 // received by its watch
	P50, P99 time.Duration
}

// processRole opens the store, and responds with the address at which it waits
// for its window. So the load begins only when all processes have connected.
func processRole(ctx context.Context, config []byte) (string, func() error, error) {
	var a assignment
	if err := json.Unmarshal(config, &a); err != nil {
		return "", nil, err
	}
	side, err := a.Target.Open(ctx)
	if err != nil {
		return "", nil, err
	}
	listener, err := new(net.ListenConfig).Listen(ctx, "tcp", "127.0.0.1:0")
	if err != nil {
		return "", nil, errors.Join(err, side.Close())
	}
	measure := service(func(w Window) (Report, error) { return a.measure(ctx, side, w) })
	if err := rpc.RegisterName(roleProcess, measure); err != nil {
		return "", nil, errors.Join(err, listener.Close(), side.Close())
	}
	go func() {
		if conn, err := listener.Accept(); err == nil {
			rpc.ServeConn(conn)
		}
	}()
	return listener.Addr().String(), func() error { return errors.Join(listener.Close(), side.Close()) }, nil
}

// service is what a process offers its parent. net/rpc requires that the types
// of its arguments are exported.
type service func(Window) (Report, error)

// Measure runs the load until the window ends.
func (s service) Measure(w Window, r *Report) (err error) {
	*r, err = s(w)
	return err
}

// child is the parent's handle of a process.
type child struct{ *rig.Child }

func spawn(a assignment) (*child, error) {
	c, err := rig.Spawn(roleProcess, a)
	if err != nil {
		return nil, err
	}
	return &child{c}, nil
}

func (c *child) measure(ctx context.Context, w Window) (r Report, err error) {
	client, err := rpc.Dial("tcp", c.Answer)
	if err != nil {
		return r, err
	}
	defer func() { _ = client.Close() }()
	defer context.AfterFunc(ctx, func() { _ = client.Close() })()
	err = client.Call(roleProcess+".Measure", w, &r)
	return r, err
}
