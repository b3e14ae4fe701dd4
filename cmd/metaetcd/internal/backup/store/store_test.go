package store_test

import (
	"errors"
	"io"
	"io/fs"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/metaetcd/metaetcd/cmd/metaetcd/internal/backup/store"
)

func content(text string) *io.SectionReader {
	return io.NewSectionReader(strings.NewReader(text), 0, int64(len(text)))
}

type unreadable struct{}

func (unreadable) ReadAt([]byte, int64) (int, error) { return 0, errors.New("unreadable") }

func TestDirectory(t *testing.T) {
	dir := filepath.Join(t.TempDir(), "a", "b")
	s, err := store.Create(dir + "/")
	require.NoError(t, err)
	list := func() (files []store.File) {
		require.NoError(t, s.List(t.Context(), regexp.MustCompile(`^d$`), func(f store.File) { files = append(files, f) }))
		slices.SortFunc(files, func(a, b store.File) int { return strings.Compare(a.Name, b.Name) })
		return files
	}
	require.NoError(t, s.Put(t.Context(), "other/f", content("")))
	require.NoError(t, s.Put(t.Context(), "d/f", content("first")))
	require.NoError(t, s.Put(t.Context(), "d/f", content("second")))
	require.Error(t, s.Put(t.Context(), "d/f", io.NewSectionReader(unreadable{}, 0, 1)))
	require.Equal(t, []store.File{{Name: "d/f", Size: 6}}, list())

	part := filepath.Join(dir, "d", ".metaetcd-1.part")
	require.NoError(t, os.WriteFile(part, nil, 0o600))
	require.False(t, list()[0].Abandoned, "another process may be writing it")
	require.NoError(t, os.Chtimes(part, time.Time{}, time.Now().Add(-time.Hour)))
	require.True(t, list()[0].Abandoned)

	for _, name := range []string{"d/.metaetcd-1.part", "d/f", "d/f"} {
		require.NoError(t, s.Delete(t.Context(), name))
	}
	_, err = s.Open(t.Context(), "d/f")
	require.ErrorIs(t, err, fs.ErrNotExist)
	require.NoDirExists(t, filepath.Join(dir, "d"))
	require.DirExists(t, dir)

	whole := s
	s = whole.Sub("sub")
	require.Empty(t, list())
	require.NoError(t, s.Put(t.Context(), "d/f", content("below")))
	require.FileExists(t, filepath.Join(dir, "sub", "d", "f"))
	require.Equal(t, []store.File{{Name: "d/f", Size: 5}}, list())
	require.NoError(t, s.Delete(t.Context(), "d/f"))
	require.NoDirExists(t, filepath.Join(dir, "sub"))
}
