package releases_test

import (
	"bytes"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/metaetcd/metaetcd"
	"github.com/metaetcd/metaetcd/internal/testutil/tier"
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
	tier.Set(t, tier.CI)
	testAPI(t, release.V0_1, release.V0_2, release.V0_9, release.V0_10)
}

func TestEarlierAPI(t *testing.T) {
	tier.Set(t, tier.Long)
	testAPI(t, release.V0_3, release.V0_4, release.V0_5, release.V0_6, release.V0_7, release.V0_8)
}

func testAPI(t *testing.T, commits ...release.Commit) {
	dir := t.TempDir()
	install := exec.CommandContext(t.Context(), "go", "install", "-ldflags=-s -w", apidiffModule)
	install.Env = append(install.Environ(), "GOBIN="+dir)
	succeeds(t, install)

	// The module of the command has no package that can be imported.
	const library = "github.com/metaetcd/metaetcd"
	public := []string{library, library + "/metaetcdtest", library + "/kube"}
	list := []string{"-export", "-f={{.ImportPath}} {{.Export}}"}
	today := exportData(t, exec.CommandContext(t.Context(), "go", slices.Concat([]string{"list"}, list, public)...))
	for _, commit := range commits {
		packages := public[:1+len(releasedModules[commit])]
		released := exportData(t, release.Export(t, commit).Go(t, "list", slices.Concat(list, packages)...))
		for _, pkg := range packages {
			apidiff := exec.CommandContext(t.Context(), filepath.Join(dir, "apidiff"), "-incompatible", released[pkg], today[pkg])
			for change := range strings.Lines(succeeds(t, apidiff)) {
				if commit != release.V0_1 || !acceptedSinceFirst.MatchString(strings.TrimSpace(change)) {
					t.Errorf("%s since %s: %s", pkg, commit, change)
				}
			}
		}
	}
}

// exportData runs `go list -export`, and returns a file for apidiff for each
// package. It takes the types from the build cache, whereas `apidiff -w` would
// check all dependencies from source.
func exportData(t *testing.T, list *exec.Cmd) (files map[string]string) {
	list.Stderr = t.Output()
	out, err := list.Output()
	require.NoError(t, err)
	files = map[string]string{}
	for line := range strings.Lines(string(out)) {
		pkg, path, _ := strings.Cut(strings.TrimSpace(line), " ")
		archive, err := os.ReadFile(path)
		require.NoError(t, err)
		_, data, _ := bytes.Cut(archive, []byte("\n$$B\n"))
		data, _, found := bytes.Cut(data, []byte("\n$$\n"))
		require.True(t, found, "%s has no export data", pkg)
		files[pkg] = filepath.Join(t.TempDir(), "types")
		require.NoError(t, os.WriteFile(files[pkg], append([]byte(pkg+"\n"), data...), 0o600))
	}
	return files
}
