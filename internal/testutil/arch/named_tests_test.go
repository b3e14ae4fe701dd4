package arch_test

import (
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
)

// The checklist for upgrades of dependencies is useless once its tests are renamed.
func TestThePageOnDependenciesNamesExistingTests(t *testing.T) {
	dir := filepath.Join(top, "docs", "architecture")
	page, err := os.ReadFile(filepath.Join(dir, "dependencies.md"))
	require.NoError(t, err)
	links := regexp.MustCompile(`\[(Test\w+)\]\((.*?)\)`).FindAllStringSubmatch(string(page), -1)
	require.NotEmpty(t, links)
	for _, m := range links {
		name, file := m[1], m[2]
		source, err := os.ReadFile(filepath.Join(dir, file))
		require.NoError(t, err)
		assert.True(t, strings.Contains(string(source), "\nfunc "+name+"("), "%s lacks %s", file, name)
	}
}
