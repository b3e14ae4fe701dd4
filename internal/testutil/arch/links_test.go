package arch_test

import (
	"io/fs"
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
)

var (
	link    = regexp.MustCompile(`\]\(([^)\s]+)\)`)
	heading = regexp.MustCompile(`(?m)^#+ (.*)$`)
	alias   = regexp.MustCompile(`<a id="([^"]+)">`) // keeps links to a renamed heading working
	dropped = regexp.MustCompile(`[^\p{L}\p{N}_ -]`) // characters that a heading's anchor omits
)

// Every relative link in a Markdown file must point to an existing file and, if
// it has an anchor, to an existing heading.
func TestNoBrokenLinks(t *testing.T) {
	require.NoError(t, filepath.WalkDir(top, func(path string, d fs.DirEntry, err error) error {
		if err != nil || filepath.Ext(path) != ".md" {
			return err
		}
		text, err := os.ReadFile(path)
		require.NoError(t, err)
		for _, m := range link.FindAllStringSubmatch(string(text), -1) {
			to, anchor, _ := strings.Cut(m[1], "#")
			if strings.Contains(to, "://") {
				continue
			}
			target := path
			if to != "" {
				target = filepath.Join(filepath.Dir(path), to)
			}
			_, err := os.Stat(target)
			require.NoError(t, err, "%s links to %s", path, m[1])
			if anchor != "" {
				require.Contains(t, anchors(t, target), anchor, "%s links to %s", path, m[1])
			}
		}
		return nil
	}))
}

// address matches the address of one of the repository's own files.
var address = regexp.MustCompile(`https://github\.com/metaetcd/metaetcd/blob/main/([\w/.-]*\w)(?:#([\w-]+))?`)

// Messages, alerts, units and the godoc send the reader to pages by their addresses.
func TestAddressesOfOwnPagesExist(t *testing.T) {
	found := 0
	public, err := fs.Glob(os.DirFS(top), "*.go")
	require.NoError(t, err)
	for _, root := range append(public, "kube", "internal/runbook", "deploy", "docs") {
		require.NoError(t, filepath.WalkDir(filepath.Join(top, root), func(path string, d fs.DirEntry, err error) error {
			if err != nil || !d.Type().IsRegular() {
				return err
			}
			text, err := os.ReadFile(path)
			for _, m := range address.FindAllStringSubmatch(string(text), -1) {
				found++
				target, anchor := filepath.Join(top, m[1]), m[2]
				require.FileExists(t, target, "%s names %s", path, m[0])
				if anchor != "" {
					require.Contains(t, anchors(t, target), anchor, "%s names %s", path, m[0])
				}
			}
			return err
		}))
	}
	require.Greater(t, found, 30)
}

// anchors returns the anchors of a document's headings, and their aliases.
func anchors(t *testing.T, path string) (all []string) {
	text, err := os.ReadFile(path)
	require.NoError(t, err)
	for _, m := range heading.FindAllStringSubmatch(string(text), -1) {
		all = append(all, strings.ReplaceAll(dropped.ReplaceAllString(strings.ToLower(m[1]), ""), " ", "-"))
	}
	for _, m := range alias.FindAllStringSubmatch(string(text), -1) {
		all = append(all, m[1])
	}
	return all
}
