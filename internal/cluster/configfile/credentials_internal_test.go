package configfile

import (
	"os"
	"path/filepath"
	"testing"

	"github.com/stretchr/testify/require"
)

func TestEncodingsOfAPassword(t *testing.T) {
	load := func(content string) (string, error) {
		path := filepath.Join(t.TempDir(), "password")
		require.NoError(t, os.WriteFile(path, []byte(content), 0o600))
		return Credentials{User: "ann", PasswordFile: path}.loadPassword()
	}
	for _, content := range []string{"pä", "pä\r\n\r\n", "\ufeffpä\n", "\xff\xfep\x00\xe4\x00\r\x00\n\x00", "\xfe\xff\x00p\x00\xe4"} {
		password, err := load(content)
		require.NoError(t, err, "%q", content)
		require.Equal(t, "pä", password)
	}
	for encoding, content := range map[string]string{
		"Latin-1": "p\xe4", "UTF-16 without a mark": "p\x00a\x00", "UTF-32": "\xff\xfe\x00\x00p\x00\x00\x00",
	} {
		_, err := load(content)
		require.ErrorContains(t, err, "save it as UTF-8", encoding)
	}
	_, err := Credentials{User: "ann:p\xe4"}.loadPassword()
	require.ErrorContains(t, err, "not UTF-8")
}
