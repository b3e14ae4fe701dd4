package kube_test

import (
	"context"
	"errors"
	"log"
	"os"
	"os/signal"
	"syscall"

	"github.com/spf13/pflag"
	"k8s.io/apiserver/pkg/server"
	"k8s.io/client-go/kubernetes/scheme"

	"github.com/metaetcd/metaetcd/kube"
)

// The lines that mention meta or store are all that a server needs.
func Example() {
	etcd := newEtcdOptions()
	etcd.AddFlags(pflag.CommandLine)
	var meta kube.Options
	meta.AddFlags(pflag.CommandLine)
	pflag.Parse()

	run := func(ctx context.Context) (err error) {
		if err := meta.Complete(etcd); err != nil {
			return err
		}
		if err := errors.Join(etcd.Validate()...); err != nil {
			return err
		}
		store, err := meta.Open(ctx)
		if err != nil {
			return err
		}
		defer func() { err = errors.Join(err, store.Close()) }()

		config := server.NewConfig(scheme.Codecs) // and the server's other options
		if err := etcd.ApplyTo(config); err != nil {
			return err
		}
		store.ApplyTo(config)
		srv, err := config.Complete(nil).New("example", server.NewEmptyDelegate())
		if err != nil {
			return err
		}
		if err := store.DeferPostStartHooks(srv); err != nil {
			return err
		}
		return srv.PrepareRun().RunWithContext(ctx)
	}
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	err := run(ctx)
	stop()
	if err != nil {
		log.Fatal(err)
	}
}
