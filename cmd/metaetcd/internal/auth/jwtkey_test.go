package auth_test

import (
	"os"
	"path/filepath"
	"testing"

	"github.com/spf13/pflag"
	"github.com/stretchr/testify/require"
	"go.etcd.io/etcd/client/pkg/v3/transport"
	"go.uber.org/zap"

	"github.com/metaetcd/metaetcd/cmd/metaetcd/internal/auth"
)

// etcd's own code reads the keys, so a mark cannot be removed.
func TestAByteOrderMarkInAJWTKeyIsNamed(t *testing.T) {
	files, err := transport.SelfCert(zap.NewNop(), t.TempDir(), []string{"127.0.0.1:0"}, 1)
	require.NoError(t, err)
	key, err := os.ReadFile(files.KeyFile)
	require.NoError(t, err)
	check := func(text string) error {
		path := filepath.Join(t.TempDir(), "jwt.key")
		require.NoError(t, os.WriteFile(path, []byte(text), 0o600))
		fs := pflag.NewFlagSet("serve", pflag.ContinueOnError)
		options := auth.AddFlags(fs)
		require.NoError(t, fs.Set("auth-token", "jwt,sign-method=ES512,priv-key="+path))
		return options.Check()
	}
	require.NoError(t, check(string(key)))
	require.ErrorContains(t, check("\ufeff"+string(key)), "jwt.key has a byte order mark")
}
