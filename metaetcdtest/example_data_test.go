package metaetcdtest_test

import (
	"fmt"
	"os"
	"path/filepath"

	"go.etcd.io/etcd/server/v3/embed"

	"github.com/metaetcd/metaetcd/metaetcdtest"
)

func ExampleNode_Unmount() {
	t := newExample()
	defer t.end()
	n := metaetcdtest.Plain(t)
	_, err := n.Client(t).Put(ctx, "/k", "v")
	t.check(err)

	n.Stop()
	n.Unmount()
	n.Start()

	resp, err := n.Client(t).Get(ctx, "/k")
	t.check(err)
	fmt.Println(resp.Count)
	// Output: 0
}

func ExampleDisk_Mount() {
	t := newExample()
	defer t.end()
	n := metaetcdtest.Plain(t)
	_, err := n.Client(t).Put(ctx, "/k", "v")
	t.check(err)

	n.Stop()
	disk := n.Unmount()
	disk.Mount()
	n.Start()

	resp, err := n.Client(t).Get(ctx, "/k")
	t.check(err)
	fmt.Println(resp.Count)
	// Output: 1
}

// Here the data comes from a copy of the server's directory.
func ExampleNode_Restore() {
	t := newExample()
	defer t.end()
	var dir string
	n := metaetcdtest.Plain(t, metaetcdtest.WithEtcdConfig(func(cfg *embed.Config) { dir = cfg.Dir }))
	_, err := n.Client(t).Put(ctx, "/k", "v")
	t.check(err)
	n.Stop()
	saved := filepath.Join(t.TempDir(), "saved")
	t.check(os.CopyFS(saved, os.DirFS(dir)))

	n.Restore(func(cfg *embed.Config) error { return os.Rename(saved, cfg.Dir) })
	n.Start()

	resp, err := n.Client(t).Get(ctx, "/k")
	t.check(err)
	fmt.Println(resp.Count)
	// Output: 1
}
