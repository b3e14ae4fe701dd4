package releases_test

import (
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"testing"

	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/metaetcd/metaetcd"
	"github.com/metaetcd/metaetcd/tests/internal/release"
)

const apidiffModule = "golang.org/x/exp/cmd/apidiff@v0.0.0-20260410095643-746e56fc9e2f"

// acceptedSinceFirst matches what apidiff reports against the first release
// although the second one, which must keep working too, shipped it that way:
//
//   - Three error types were aliases of internal types, which no program could
//     name. They are now defined types with the same fields and methods.
//   - The KV methods are declared on *Client. A dereferenced Client, which New
//     never returns, therefore no longer has them in its method set.
var acceptedSinceFirst = regexp.MustCompile(`^- (` +
	`(TopologyError|WrongCoordinatorError|ForeignCoordinatorError): changed from \S+/internal/\S+ to \w+|` +
	`go.etcd.io/etcd/client/v3.KV.\w+, method set of Client: removed)$`)

// apidiff does not look into a change that it has reported, so these lines hold
// what programs of the first release could do with those types.
var (
	_ interface {
		error
		Unwrap() error
	} = &metaetcd.TopologyError{Kind: metaetcd.ErrConfig, Member: "", Want: "", Got: ""}
	_ error       = &metaetcd.WrongCoordinatorError{Want: uint64(0), Got: uint64(0)}
	_ error       = &metaetcd.ForeignCoordinatorError{Key: []byte{}, Cluster: uint64(0)}
	_ clientv3.KV = &metaetcd.Client{}
	_ clientv3.KV = metaetcd.Client{}.KV
)

// TestAPI fails if apidiff finds an incompatible change in a public package.
func TestAPI(t *testing.T) {
	skipIfShort(t)
	dir := t.TempDir()
	install := exec.CommandContext(t.Context(), "go", "install", apidiffModule)
	install.Env = append(install.Environ(), "GOBIN="+dir)
	succeeds(t, install)
	apidiff := func(root string, args ...string) string {
		cmd := exec.CommandContext(t.Context(), filepath.Join(dir, "apidiff"), args...)
		cmd.Dir = root
		return succeeds(t, cmd)
	}

	roots := map[release.Commit]string{}
	for _, commit := range []release.Commit{release.First, release.Second} {
		roots[commit] = release.Export(t, commit).Dir
	}
	today, released := filepath.Join(dir, "today"), filepath.Join(dir, "released")
	for _, pkg := range []string{"github.com/metaetcd/metaetcd", "github.com/metaetcd/metaetcd/metaetcdtest"} {
		apidiff("../..", "-w", today, pkg)
		for commit, root := range roots {
			apidiff(root, "-w", released, pkg)
			for change := range strings.Lines(apidiff(dir, "-incompatible", released, today)) {
				if commit != release.First || !acceptedSinceFirst.MatchString(strings.TrimSpace(change)) {
					t.Errorf("%s since %s: %s", pkg, commit, change)
				}
			}
		}
	}
}
