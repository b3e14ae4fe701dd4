package main

import (
	"context"
	"errors"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"time"

	"github.com/metaetcd/metaetcd/tests/internal/upstream"
)

// runner runs packages of Kubernetes' tests.
type runner struct {
	module  string
	dir     string // for temporary files
	goFlags string
}

// newRunner copies the module's go.mod and go.sum into dir, where the go command
// may add what only the tests need.
func newRunner(module, dir string) (*runner, error) {
	for _, name := range []string{"go.mod", "go.sum"} {
		text, err := os.ReadFile(filepath.Join(module, name))
		if err != nil {
			return nil, err
		}
		if err := os.WriteFile(filepath.Join(dir, name), text, 0o600); err != nil {
			return nil, err
		}
	}
	return &runner{module: module, dir: dir, goFlags: "-vet=off -mod=mod -modfile=" + filepath.Join(dir, "go.mod")}, nil
}

// compare runs a package on meta, and the tests that failed there on plain.
func (r *runner) compare(ctx context.Context, pkg, only string, meta, plain store) (*comparison, error) {
	c, begin := &comparison{plain: upstream.NewOutcomes()}, time.Now()
	var err error
	if c.meta, c.revisions, err = r.test(ctx, pkg, only, meta); err != nil {
		return nil, err
	}
	// If its dial fails, the framework starts an etcd of its own without a word,
	// and uses it for the whole package.
	if c.revisions == 0 {
		return nil, errors.New("the tests wrote nothing to the meta cluster")
	}
	var again []string
	for _, name := range c.failed() {
		top, _, _ := strings.Cut(name, "/")
		again = append(again, regexp.QuoteMeta(top))
	}
	if len(again) > 0 {
		c.plain, _, err = r.test(ctx, pkg, "^("+strings.Join(slices.Compact(again), "|")+")$", plain)
	}
	c.took = time.Since(begin)
	return c, err
}

// test runs a package on a new server, and counts the revisions that it wrote.
func (r *runner) test(ctx context.Context, pkg, only string, start store) (*upstream.Outcomes, int64, error) {
	dir, err := os.MkdirTemp(r.dir, "")
	if err != nil {
		return nil, 0, err
	}
	defer func() { _ = os.RemoveAll(dir) }()
	script, err := r.checkOut(ctx, pkg, dir)
	if err != nil {
		return nil, 0, err
	}
	address, stop, err := start(ctx, dir)
	if err != nil {
		return nil, 0, err
	}
	defer stop()
	before, err := revision(ctx, address)
	if err != nil {
		return nil, 0, err
	}
	outcomes, err := upstream.GoTest(ctx, r.module, "off", only, pkg,
		"GOFLAGS="+r.goFlags+" -exec="+script, "TMPDIR="+dir, "KUBE_INTEGRATION_ETCD_URL=http://"+address)
	if err != nil {
		return nil, 0, err
	}
	after, err := revision(ctx, address)
	return outcomes, after - before, err
}
