package main

import (
	"context"
	"os"
	"path/filepath"

	"github.com/metaetcd/metaetcd/tests/internal/upstream"
)

const (
	apiserverModule = "k8s.io/apiserver"
	ownServer       = ownPackage + "/testserver"
	serverDir       = "pkg/storage/etcd3/testserver"
)

// tree is a copy of k8s.io/apiserver in a workspace with this repository's modules.
type tree struct {
	dir       string
	apiserver string
	workspace string // the go.work file
	original  string // the source of serverDir
	ours      string // the directory of ownServer
}

func newTree(ctx context.Context) (_ *tree, err error) {
	source, err := upstream.Go(ctx, "", nil, "list", "-m", "-f", "{{.Dir}}", apiserverModule)
	if err != nil {
		return nil, err
	}
	server, err := upstream.Go(ctx, "", nil, "list", "-f", "{{.Dir}}", ownServer)
	if err != nil {
		return nil, err
	}
	t := &tree{original: filepath.Join(source, serverDir), ours: server}
	if t.dir, err = os.MkdirTemp("", "metaetcd-upstream-"); err != nil {
		return nil, err
	}
	defer func() {
		if err != nil {
			t.remove()
		}
	}()
	t.apiserver = filepath.Join(t.dir, "apiserver")
	if err := os.CopyFS(t.apiserver, os.DirFS(source)); err != nil {
		return nil, err
	}
	if err := upstream.AwaitWatchEvents(t.apiserver); err != nil {
		return nil, err
	}
	module := filepath.Dir(server)
	root := filepath.Dir(filepath.Dir(module))
	t.workspace, err = upstream.WriteWorkspace(t.dir, root, t.apiserver, module, filepath.Join(root, "metaetcdtest"), root)
	return t, err
}

// substitute replaces etcd with the meta cluster. restore undoes it.
func (t *tree) substitute() error { return t.useServer(t.ours) }
func (t *tree) restore() error    { return t.useServer(t.original) }

func (t *tree) useServer(source string) error {
	dir := filepath.Join(t.apiserver, serverDir)
	if err := os.RemoveAll(dir); err != nil {
		return err
	}
	return os.CopyFS(dir, os.DirFS(source))
}

func (t *tree) remove() { _ = os.RemoveAll(t.dir) }
