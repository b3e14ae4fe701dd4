//go:build linux

package main

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"slices"
	"strings"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
	"golang.org/x/sync/errgroup"
	"google.golang.org/grpc"

	"github.com/metaetcd/metaetcd/tests/internal/floor"
	"github.com/metaetcd/metaetcd/tests/internal/threehosts"
)

// load is what the noisy client does.
type load struct {
	name    string
	callers int
	call    call
	once    bool // each caller makes one call, which has returned before the measurement
	idle    bool // those calls only occupy memory during the measurement
	hangs   bool // the member of hungPrefix
	lists   bool // it needs the keys of listKey
	probe   probe

	p99, memory floor.Floor // relative to the plain etcd
}

// call is a request. i is the number of its caller, or of the probe.
type call func(ctx context.Context, cli *clientv3.Client, i int) error

var fairly = floor.AtMost(3)

var loads = []load{
	{name: "none", probe: putProbe},
	{name: "one key", callers: 500, call: putOneKey, probe: putProbe, p99: fairly},
	{name: "range compares", callers: 200, call: compareRange, probe: putProbe, p99: fairly},
	{name: "retries", callers: 400, call: withDeadline(time.Second, putOneKey), probe: putProbe, p99: fairly},
	{name: "hung member", callers: 5100, call: putBelow(hungPrefix), hangs: true, probe: putProbe, p99: fairly},
	{name: "leaked leases", callers: 1, call: leakLeases(2 * time.Second), once: true, probe: lockProbe, p99: fairly},
	{name: "equal lists", callers: 60, call: listAll, lists: true, probe: putProbe, p99: fairly, memory: floor.AtMost(0.5)},
	{name: "different lists", callers: 300, call: listPart, lists: true, probe: putProbe, p99: fairly},
	{name: "streamed lists", callers: 300, call: streamPart, lists: true, probe: putProbe, p99: fairly},
	{name: "unread lists", callers: 600, call: leaveUnread, once: true, idle: true, lists: true, probe: listProbe, p99: fairly},
	{name: "leaked streams", callers: 10_000, call: leakStream, once: true, idle: true, probe: watchProbe, p99: fairly},
}

const (
	// The lists have keys of 10 KiB.
	listValue = 10 << 10
	allKeys   = 1024
	partKeys  = 200
	smallKeys = 20

	warmup = time.Second
)

func listKey(i int) string { return fmt.Sprintf("/noisy/list/%04d", i) }

func listOf(first, keys int) *pb.RangeRequest {
	return &pb.RangeRequest{Key: []byte(listKey(first)), RangeEnd: []byte(listKey(first + keys))}
}

// each runs n calls, several at a time.
func each(n int, f func(i int) error) error {
	var calls errgroup.Group
	calls.SetLimit(64)
	for i := range n {
		calls.Go(func() error { return f(i) })
	}
	return calls.Wait()
}

func errOf[R any](_ R, err error) error { return err }

func (l load) prepare(ctx context.Context, cli *clientv3.Client) error {
	if !l.lists {
		return putOneKey(ctx, cli, 0)
	}
	return each(allKeys, func(i int) error { return errOf(cli.Put(ctx, listKey(i), strings.Repeat("x", listValue))) })
}

func putOneKey(ctx context.Context, cli *clientv3.Client, _ int) error {
	return errOf(cli.Put(ctx, "/noisy/key", "value"))
}

func putBelow(prefix string) call {
	return func(ctx context.Context, cli *clientv3.Client, i int) error {
		return errOf(cli.Put(ctx, fmt.Sprint(prefix, i), "value"))
	}
}

func withDeadline(deadline time.Duration, c call) call {
	return func(ctx context.Context, cli *clientv3.Client, i int) error {
		ctx, cancel := context.WithTimeout(ctx, deadline)
		defer cancel()
		err := c(ctx, cli, i)
		if end, _ := ctx.Deadline(); err != nil && time.Now().After(end) {
			return context.DeadlineExceeded // servers have several words for it
		}
		return err
	}
}

func compareRange(ctx context.Context, cli *clientv3.Client, i int) error {
	prefix := fmt.Sprint("/noisy/", i, "/")
	always := clientv3.Compare(clientv3.ModRevision(prefix), "<", 1<<60).WithPrefix()
	return errOf(cli.Txn(ctx).If(always).Then(clientv3.OpPut(prefix+"key", "value")).Commit())
}

// leakLeases leaves 1,500 leases with a key each. They expire together, just before
// the quiet client's first lock. Granting them must take no longer than setup.
func leakLeases(setup time.Duration) call {
	return func(ctx context.Context, cli *clientv3.Client, _ int) error {
		return leakLeasesUntil(ctx, cli, time.Now().Add(setup+warmup+lockTTL))
	}
}

func leakLeasesUntil(ctx context.Context, cli *clientv3.Client, expiry time.Time) error {
	err := each(1500, func(i int) error {
		lease, err := cli.Grant(ctx, int64(time.Until(expiry)/time.Second))
		if err != nil {
			return err
		}
		return errOf(cli.Put(ctx, fmt.Sprint("/noisy/", i), "value", clientv3.WithLease(lease.ID)))
	})
	time.Sleep(time.Until(expiry) - warmup - lockTTL)
	return err
}

func listAll(ctx context.Context, cli *clientv3.Client, _ int) error {
	return errOf(cli.Get(ctx, listKey(0), clientv3.WithRange(listKey(allKeys))))
}

func listPart(ctx context.Context, cli *clientv3.Client, i int) error {
	return errOf(cli.Get(ctx, listKey(i), clientv3.WithRange(listKey(i+partKeys))))
}

func streamPart(ctx context.Context, cli *clientv3.Client, i int) error {
	stream, err := pb.NewKVClient(cli.ActiveConnection()).RangeStream(ctx, listOf(i, partKeys))
	for err == nil {
		_, err = stream.Recv()
	}
	if errors.Is(err, io.EOF) {
		return nil
	}
	return err
}

// leaveUnread asks for a list. One in ten is large.
func leaveUnread(ctx context.Context, cli *clientv3.Client, i int) error {
	stream, err := cli.ActiveConnection().NewStream(ctx, &grpc.StreamDesc{}, pb.KV_Range_FullMethodName)
	if err != nil {
		return err
	}
	if i%10 == 0 {
		return stream.SendMsg(listOf(i, partKeys))
	}
	return stream.SendMsg(listOf(i, smallKeys))
}

func leakStream(ctx context.Context, cli *clientv3.Client, i int) error {
	return openWatch(ctx, cli, fmt.Sprint("/noisy/", i))
}

// openWatch opens a stream with one watcher, which stays until ctx ends.
func openWatch(ctx context.Context, cli *clientv3.Client, key string) error {
	stream, err := pb.NewWatchClient(cli.ActiveConnection()).Watch(ctx)
	if err != nil {
		return err
	}
	create := &pb.WatchRequest_CreateRequest{CreateRequest: &pb.WatchCreateRequest{Key: []byte(key)}}
	_ = stream.Send(&pb.WatchRequest{RequestUnion: create}) // Recv returns the error
	return errOf(stream.Recv())
}

// unlessOverload drops the errors that a client gets for sending too much.
func unlessOverload(err error) error {
	if errors.Is(err, context.DeadlineExceeded) || errors.Is(rpctypes.Error(err), rpctypes.ErrTooManyRequests) {
		return nil
	}
	return err
}

// start returns when the load is under way. It runs until ctx ends, and wait then
// returns its first unexpected error.
func (l load) start(ctx context.Context, cli *clientv3.Client) (wait func() error, err error) {
	defer time.Sleep(warmup)
	var callers errgroup.Group
	if l.once {
		return callers.Wait, each(l.callers, func(i int) error { return unlessOverload(l.call(ctx, cli, i)) })
	}
	for i := range l.callers {
		callers.Go(func() error {
			for ctx.Err() == nil {
				if err := unlessOverload(l.call(ctx, cli, i)); err != nil && ctx.Err() == nil {
					return err
				}
			}
			return nil
		})
	}
	return callers.Wait, nil
}

const roleNoisy = "noisy"

type noisyConfig struct {
	Load  string
	Login threehosts.Login

	LeaseSetup time.Duration // for leakLeases, if the default is too short
}

// smallWindows keeps gRPC from buffering the responses that the client does not read.
var smallWindows = []grpc.DialOption{grpc.WithStaticStreamWindowSize(1 << 16), grpc.WithStaticConnWindowSize(16 * mib)}

func noisyRole(ctx context.Context, config []byte) (string, func() error, error) {
	var cfg noisyConfig
	if err := json.Unmarshal(config, &cfg); err != nil {
		return "", nil, err
	}
	cli, err := cfg.Login.Dial(smallWindows...)
	if err != nil {
		return "", nil, err
	}
	l := loads[slices.IndexFunc(loads, func(l load) bool { return l.name == cfg.Load })]
	if cfg.LeaseSetup > 0 {
		l.call = leakLeases(cfg.LeaseSetup)
	}
	wait, err := l.start(ctx, cli)
	return "started", wait, err
}
