// Command election elects a leader among several processes on a meta cluster,
// using etcd's concurrency package. Start it twice and kill the leader. The
// other process takes over when the leader's lease expires.
//
//	election --name one --coordinator 127.0.0.1:2379 --member ash=127.0.0.1:12379 --member birch=127.0.0.1:22379
//	election --name two …
package main

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"io"
	"os"
	"os/signal"
	"slices"
	"strings"
	"syscall"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/concurrency"

	"github.com/metaetcd/metaetcd"
)

const openTimeout = 30 * time.Second

func main() {
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	err := run(ctx, os.Args[1:], os.Stdout)
	stop()
	if err != nil && !errors.Is(err, context.Canceled) && !errors.Is(err, flag.ErrHelp) {
		fmt.Fprintln(os.Stderr, "election:", err)
		os.Exit(1)
	}
}

// options holds the parsed command line.
type options struct {
	name        string
	ttl         int
	coordinator string
	members     map[string]string // endpoints by name
}

func parse(args []string) (*options, error) {
	o := &options{members: map[string]string{}}
	fs := flag.NewFlagSet("election", flag.ContinueOnError)
	fs.StringVar(&o.name, "name", "", "name of this process")
	fs.IntVar(&o.ttl, "ttl", 5, "TTL of the leader's lease, in seconds")
	fs.StringVar(&o.coordinator, "coordinator", "", "endpoint of the coordinator")
	fs.Func("member", "name=endpoint of a member; repeat for each member", func(s string) error {
		name, endpoint, ok := strings.Cut(s, "=")
		if !ok {
			return errors.New("want name=endpoint")
		}
		o.members[name] = endpoint
		return nil
	})
	if err := fs.Parse(args); err != nil {
		return nil, err
	}
	if o.name == "" || o.coordinator == "" || len(o.members) == 0 {
		return nil, errors.New("--name, --coordinator and --member are needed")
	}
	return o, nil
}

func run(ctx context.Context, args []string, out io.Writer) (err error) {
	o, err := parse(args)
	if err != nil {
		return err
	}
	cli, closeAll, err := o.open(ctx)
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, closeAll()) }()
	for {
		if err := lead(ctx, cli, o, out); err != nil {
			return err
		}
	}
}

// lead campaigns and then leads, until its session or ctx ends.
func lead(ctx context.Context, cli *clientv3.Client, o *options, out io.Writer) error {
	s, err := concurrency.NewSession(cli, concurrency.WithTTL(o.ttl), concurrency.WithContext(ctx))
	if err != nil {
		return err
	}
	defer func() {
		// Revoke the lease even if ctx has ended, so that the others need not
		// wait for it to expire.
		s.Orphan()
		last, cancel := context.WithTimeout(context.WithoutCancel(ctx), time.Duration(o.ttl)*time.Second)
		defer cancel()
		_, _ = cli.Revoke(last, s.Lease())
	}()
	e := concurrency.NewElection(s, "/election")
	fmt.Fprintln(out, o.name, "campaigns")
	if err := e.Campaign(s.Ctx(), o.name); err != nil { //nolint:contextcheck // it ends with ctx and with the session
		return errors.Join(ctx.Err(), ignore(err, context.Canceled)) // nil if only the session ended
	}
	fmt.Fprintln(out, o.name, "leads")
	<-s.Done()
	fmt.Fprintln(out, o.name, "does not lead any more")
	return ctx.Err()
}

func ignore(err, what error) error {
	if errors.Is(err, what) {
		return nil
	}
	return err
}

// open opens the meta cluster and installs it in a *clientv3.Client, which the
// concurrency package requires.
func (o *options) open(ctx context.Context) (_ *clientv3.Client, _ func() error, err error) {
	var closers []func() error
	closeAll := func() error {
		var errs []error
		for _, c := range slices.Backward(closers) {
			errs = append(errs, c())
		}
		return errors.Join(errs...)
	}
	defer func() {
		if err != nil {
			err = errors.Join(err, closeAll())
		}
	}()
	dial := func(endpoint string) (*clientv3.Client, error) {
		cli, err := clientv3.New(clientv3.Config{Endpoints: []string{endpoint}, DialKeepAliveTime: 10 * time.Second, DialKeepAliveTimeout: 5 * time.Second})
		if err == nil {
			closers = append(closers, func() error { return ignore(cli.Close(), context.Canceled) })
		}
		return cli, err
	}
	var cfg metaetcd.Config
	if cfg.Coordinator, err = dial(o.coordinator); err != nil {
		return nil, nil, err
	}
	for name, endpoint := range o.members {
		cli, err := dial(endpoint)
		if err != nil {
			return nil, nil, err
		}
		cfg.Members = append(cfg.Members, metaetcd.Member{Name: name, Client: cli})
	}
	ctx, cancel := context.WithTimeout(ctx, openTimeout)
	defer cancel()
	meta, err := metaetcd.New(ctx, cfg)
	if err != nil {
		return nil, nil, err
	}
	closers = append(closers, meta.Close)
	cli, err := dial(o.coordinator) // any endpoint works, as it gets no requests
	if err != nil {
		return nil, nil, err
	}
	meta.Install(cli) //nolint:contextcheck // what is installed lives as long as its client
	return cli, closeAll, nil
}
