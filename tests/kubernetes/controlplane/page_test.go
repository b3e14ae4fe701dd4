package controlplane_test

import (
	"fmt"
	"maps"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
	corev1 "k8s.io/api/core/v1"
	"sigs.k8s.io/yaml"

	"github.com/metaetcd/metaetcd/internal/testutil/tier"
)

// The page names a block after its language, as in "```bash import".
var namedBlock = regexp.MustCompile("(?ms)^ *```\\w+ ([\\w-]+)\n(.*?)^ *```$")

// page returns the named code blocks of docs/kubernetes/README.md.
func page(t *testing.T) map[string]string {
	t.Helper()
	return blocks(t, "kubernetes/README.md")
}

// blocks returns the named code blocks of a file in docs.
func blocks(t *testing.T, file string) map[string]string {
	t.Helper()
	text, err := os.ReadFile(filepath.Join(top, "docs", file))
	require.NoError(t, err)
	named := map[string]string{}
	for _, m := range namedBlock.FindAllStringSubmatch(string(text), -1) {
		named[m[1]] = strings.TrimSpace(m[2])
	}
	return named
}

// probes returns the paths of the probes that a block shows.
func probes(t *testing.T, block string) (live, ready string) {
	t.Helper()
	var c corev1.Container
	require.NoError(t, yaml.UnmarshalStrict([]byte(page(t)[block]), &c))
	require.NotNil(t, c.LivenessProbe, block)
	require.NotNil(t, c.ReadinessProbe, block)
	return c.LivenessProbe.HTTPGet.Path, c.ReadinessProbe.HTTPGet.Path
}

var anyURL = regexp.MustCompile(`https?://[^\s,\]]+`)

// localize replaces each URL of a command by its entry in urls. Any other URL
// is an error, so that no edit of the page makes a test leave loopback.
func localize(text string, urls map[string]string) (_ string, err error) {
	text = anyURL.ReplaceAllStringFunc(text, func(url string) string {
		if urls[url] == "" {
			err = fmt.Errorf("no local server stands in for %s", url)
		}
		return urls[url]
	})
	return text, err
}

// This test needs no binaries, so CI notices when the page loses a block that
// the other tests run, or gains one that they do not.
func TestPageHasTheTestedBlocks(t *testing.T) {
	tier.Set(t, tier.CI)
	want := []string{"prepare", "certificates", "import", "import-overrides", "check", "reshard", stock.serve}
	for _, p := range []procedure{linked, stock} {
		want = append(want, p.server, p.probes)
		probes(t, p.probes)
	}
	require.ElementsMatch(t, want, slices.Collect(maps.Keys(page(t))))
}

func TestLocalizeRejectsUnknownURLs(t *testing.T) {
	tier.Set(t, tier.CI)
	urls := map[string]string{"https://a:1": "https://127.0.0.1:2"}
	text, err := localize("--to=https://a:1 [https://a:1]", urls)
	require.NoError(t, err)
	require.Equal(t, "--to=https://127.0.0.1:2 [https://127.0.0.1:2]", text)
	_, err = localize("--to=https://a:1,https://b:1", urls)
	require.ErrorContains(t, err, "https://b:1")
}
