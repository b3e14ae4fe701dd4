package pemfile_test

import (
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
	"go.etcd.io/etcd/client/pkg/v3/tlsutil"
	"go.etcd.io/etcd/client/pkg/v3/transport"
	"go.uber.org/zap"
	"golang.org/x/text/encoding/unicode"

	"github.com/metaetcd/metaetcd/internal/pemfile"
)

func save(t *testing.T, text string) string {
	path := filepath.Join(t.TempDir(), "file")
	require.NoError(t, os.WriteFile(path, []byte(text), 0o600))
	return path
}

func issue(t *testing.T) (certificate, key string) {
	files, err := transport.SelfCert(zap.NewNop(), t.TempDir(), []string{"127.0.0.1:0"}, 1)
	require.NoError(t, err)
	read := func(path string) string {
		text, err := os.ReadFile(path)
		require.NoError(t, err)
		return string(text)
	}
	return read(files.CertFile), read(files.KeyFile)
}

func TestFilesAsPeopleSaveThem(t *testing.T) {
	const mark = "\ufeff"
	first, key := issue(t)
	second, _ := issue(t)
	plain := save(t, first+second)
	require.NoError(t, pemfile.CheckPlain(plain, ""))
	want, err := tlsutil.NewCertPool([]string{plain})
	require.NoError(t, err)
	wide, err := unicode.UTF16(unicode.LittleEndian, unicode.UseBOM).NewEncoder().String(first + second)
	require.NoError(t, err)

	for name, text := range map[string]string{
		"a mark and CRLF":      mark + strings.ReplaceAll(first+second, "\n", "\r\n"),
		"a mark in the middle": first + mark + second,
		"no newline":           strings.TrimSpace(first) + second,
		"a mark for a newline": strings.TrimSpace(first) + mark + second,
		"UTF-16":               wide,
	} {
		path := save(t, text)
		got, err := pemfile.Pool(path)
		require.NoError(t, err, name)
		require.True(t, want.Equal(got), name)
		pair, err := pemfile.KeyPair(path, save(t, mark+key))
		require.NoError(t, err, name)
		require.Len(t, pair.Certificate, 2, name)
		require.ErrorContains(t, pemfile.CheckPlain(plain, path), path, name)
	}

	got, err := pemfile.Pool(save(t, "# "+first+second))
	require.NoError(t, err)
	require.False(t, want.Equal(got), "a CA that is commented out is trusted")
}
