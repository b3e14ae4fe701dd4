package main

import (
	"context"
	"io/fs"
	"os"
	"path/filepath"
	"strings"

	"github.com/metaetcd/metaetcd/tests/internal/upstream"
)

// checkOut copies a package's directory to below dir, and returns a script for
// go test -exec that runs the tests there. They expect a clone of Kubernetes: a
// module has no staging directory, and its scripts are not executable.
func (r *runner) checkOut(ctx context.Context, pkg, dir string) (script string, err error) {
	list := func(args ...string) (string, error) {
		return upstream.Go(ctx, r.module, []string{"GOWORK=off", "GOFLAGS=" + r.goFlags}, args...)
	}
	source, err := list("list", "-find", "-f", "{{.Dir}}", pkg)
	if err != nil {
		return "", err
	}
	api, err := list("list", "-m", "-f", "{{.Dir}}", "k8s.io/api")
	if err != nil {
		return "", err
	}
	target, staging := filepath.Join(dir, pkg), filepath.Join(dir, "k8s.io/kubernetes/staging/src/k8s.io")
	if err := os.CopyFS(target, os.DirFS(source)); err != nil {
		return "", err
	}
	if err := os.MkdirAll(staging, 0o700); err != nil {
		return "", err
	}
	if err := os.Symlink(api, filepath.Join(staging, "api")); err != nil {
		return "", err
	}
	script = filepath.Join(target, "run-here.sh")
	if err := os.WriteFile(script, []byte("#!/bin/sh\ncd \"${0%/*}\" && exec \"$@\"\n"), 0o600); err != nil {
		return "", err
	}
	return script, filepath.WalkDir(target, func(path string, _ fs.DirEntry, err error) error {
		if err != nil || !strings.HasSuffix(path, ".sh") || strings.HasSuffix(path, "-not-executable.sh") {
			return err
		}
		return os.Chmod(path, 0o700) //nolint:gosec // a script, in a directory of our own
	})
}
