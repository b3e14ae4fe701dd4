// Command election elects a leader among several processes on a meta cluster,
// using etcd's concurrency package. Start it twice and kill the leader. The
// other process takes over when the leader's lease expires.
//
//	election --config metaetcd.yaml --name one
//	election --config metaetcd.yaml --name two
//
// Give the file a rule like {prefix: /locks/, members: [ash]}. Otherwise the
// election needs every member.
package main

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"io"
	"os"
	"os/signal"
	"syscall"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/concurrency"

	"github.com/metaetcd/metaetcd"
)

const connectTimeout = 30 * time.Second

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
	config string
	name   string
	ttl    int
}

func parse(args []string) (*options, error) {
	o := &options{}
	fs := flag.NewFlagSet("election", flag.ContinueOnError)
	fs.StringVar(&o.config, "config", "metaetcd.yaml", "configuration `file` of the meta cluster")
	fs.StringVar(&o.name, "name", "", "name of this process")
	fs.IntVar(&o.ttl, "ttl", 5, "TTL of the leader's lease, in seconds")
	if err := fs.Parse(args); err != nil {
		return nil, err
	}
	if o.name == "" {
		return nil, errors.New("--name is needed")
	}
	return o, nil
}

func run(ctx context.Context, args []string, out io.Writer) error {
	o, err := parse(args)
	if err != nil {
		return err
	}
	connecting, cancel := context.WithTimeout(ctx, connectTimeout)
	defer cancel()
	c, err := metaetcd.Connect(connecting, o.config)
	if err != nil {
		return err
	}
	defer c.Close()
	cli := c.NewEtcdClient() //nolint:contextcheck // it lives until c is closed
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
	e := concurrency.NewElection(s, "/locks/election")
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
