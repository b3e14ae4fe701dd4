// Command upstream runs Kubernetes' storage tests on a plain etcd and on a meta
// cluster of three members. It prints how many passed on each and lists the
// tests that failed or differ.
//
//	go run ./tests/kubernetes/upstream
//
// It first runs this module's tests, which call the exported functions of
// k8s.io/apiserver/pkg/storage/testing. It then runs all tests of the packages
// etcd3 and cacher in a copy of k8s.io/apiserver, replacing the package that
// starts an etcd for a test.
package main

import (
	"context"
	"flag"
	"os"

	"github.com/metaetcd/metaetcd/tests/internal/rig"
	"github.com/metaetcd/metaetcd/tests/internal/upstream"
)

func main() { rig.Main(nil, run) }

const ownPackage = "github.com/metaetcd/metaetcd/tests/kubernetes"

// suites lists the packages of k8s.io/apiserver to test.
var suites = []string{"./pkg/storage/etcd3", "./pkg/storage/cacher"}

func run(ctx context.Context, args []string) error {
	fs := flag.NewFlagSet("upstream", flag.ContinueOnError)
	only := fs.String("run", "", "run only the tests that match this regular expression, as in go test")
	verbose := fs.Bool("v", false, "print the output of tests that failed")
	if err := rig.ParseArgs(fs, args); err != nil {
		return err
	}
	r := &report{out: os.Stdout, verbose: *verbose}

	own, err := upstream.GoTest(ctx, "", "", *only, ownPackage)
	if err != nil {
		return err
	}
	plain, meta := split(own)
	r.compare("RunTest… of pkg/storage/testing", plain, meta)

	tree, err := newTree(ctx)
	if err != nil {
		return err
	}
	defer tree.remove()
	for _, suite := range suites {
		if err := tree.restore(); err != nil {
			return err
		}
		if plain, err = upstream.GoTest(ctx, tree.apiserver, tree.workspace, *only, suite); err != nil {
			return err
		}
		if err := tree.substitute(); err != nil {
			return err
		}
		if meta, err = upstream.GoTest(ctx, tree.apiserver, tree.workspace, *only, suite); err != nil {
			return err
		}
		r.compare("all of "+suite[2:], plain, meta)
	}
	return r.err()
}
