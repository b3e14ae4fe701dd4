package store_test

import (
	"errors"
	"fmt"
	"io"
	"io/fs"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"regexp"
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
	list := func() []store.File {
		files, err := s.List(t.Context(), regexp.MustCompile(`^d$`))
		require.NoError(t, err)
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
}

// The server is a stub that rejects everything. make test-s3 uses a real one.
func TestS3Settings(t *testing.T) {
	requests := make(chan *http.Request, 1)
	server := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		requests <- r
		w.WriteHeader(http.StatusForbidden)
		fmt.Fprint(w, "<Error><Code>AccessDenied</Code></Error>")
	}))
	defer server.Close()
	file := filepath.Join(t.TempDir(), "credentials")
	require.NoError(t, os.WriteFile(file, []byte("[p]\naws_access_key_id=filed\naws_secret_access_key=secret\n"), 0o600))
	for name, value := range map[string]string{
		"AWS_ENDPOINT_URL_S3": server.URL, "AWS_REGION": "north", "AWS_CA_BUNDLE": "", "AWS_SESSION_TOKEN": "",
		"AWS_ACCESS_KEY_ID": "variable", "AWS_SECRET_ACCESS_KEY": "secret", "AWS_ACCESS_KEY": "", "AWS_SECRET_KEY": "",
		"AWS_SHARED_CREDENTIALS_FILE": file, "AWS_PROFILE": "p",
	} {
		t.Setenv(name, value)
	}
	for _, key := range []string{"variable", "filed"} {
		s, err := store.Open("s3://bucket/some/prefix/")
		require.NoError(t, err)
		err = s.Put(t.Context(), "d/f", content(""))
		require.True(t, store.IsDenied(err), err)
		require.ErrorContains(t, err, "s3://bucket/some/prefix/d/f")
		r := <-requests
		require.Equal(t, "/bucket/some/prefix/d/f", r.URL.Path)
		require.Regexp(t, `Credential=`+key+`/\d+/north/s3/`, r.Header.Get("Authorization"))
		t.Setenv("AWS_ACCESS_KEY_ID", "")
		t.Setenv("AWS_SECRET_ACCESS_KEY", "")
	}

	// Open sends no request.
	for _, c := range []struct{ location, variable, value, want string }{
		{"s3://", "", "", "want s3://BUCKET/PREFIX"},
		{"s3://127.0.0.1:1/bucket", "", "", "with the server in AWS_ENDPOINT_URL"},
		{"s3://key:secret@bucket", "", "", "takes no credentials"},
		{"s3://bucket", "AWS_PROFILE", "none", "no credentials for S3"},
		{"s3://bucket", "AWS_ENDPOINT_URL_S3", "127.0.0.1:1", "must be like https://HOST"},
		{"s3://bucket", "AWS_ENDPOINT_URL_S3", "http://key:secret@127.0.0.1:1", "must be like https://HOST"},
		{"s3://bucket", "AWS_CA_BUNDLE", file, "has no certificate"},
	} {
		t.Run(c.want, func(t *testing.T) {
			if c.variable != "" {
				t.Setenv(c.variable, c.value)
			}
			_, err := store.Open(c.location)
			require.ErrorContains(t, err, c.want)
			require.NotContains(t, err.Error(), "secret")
		})
	}
}
