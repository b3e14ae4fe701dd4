package main

import (
	"go/parser"
	"go/token"
	"io/fs"
	"os"
	"path"
	"regexp"
	"strings"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
)

// The packages that define commands are those in internal/command, and they are
// imported only here. What two commands share belongs in a library.
func TestNoPackageImportsACommand(t *testing.T) {
	const module = "github.com/metaetcd/metaetcd/cmd/metaetcd/"
	definesCommand := regexp.MustCompile(`(?m)^func \w*Command\(.*\*cobra\.Command \{$`)
	isCommand, imports := map[string]bool{}, map[string][]string{} // by directory, and by file
	err := fs.WalkDir(os.DirFS("."), "internal", func(file string, _ fs.DirEntry, err error) error {
		if err != nil || path.Ext(file) != ".go" || strings.HasSuffix(file, "_test.go") {
			return err
		}
		text, err := os.ReadFile(file)
		require.NoError(t, err)
		parsed, err := parser.ParseFile(token.NewFileSet(), file, text, parser.ImportsOnly)
		require.NoError(t, err)
		if definesCommand.Match(text) {
			isCommand[path.Dir(file)] = true
		}
		for _, spec := range parsed.Imports {
			imports[file] = append(imports[file], strings.TrimPrefix(strings.Trim(spec.Path.Value, `"`), module))
		}
		return nil
	})
	require.NoError(t, err)
	require.True(t, isCommand["internal/command/serve"], "the search finds commands")
	for dir := range isCommand {
		assert.Equal(t, "internal/command", path.Dir(dir), "%s defines commands", dir)
	}
	for file, imported := range imports {
		for _, dir := range imported {
			assert.False(t, isCommand[dir], "%s imports %s, which defines commands", file, dir)
		}
	}
}
