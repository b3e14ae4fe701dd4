package metaetcd_test

import (
	"bytes"
	"crypto/tls"
	"encoding/json"
	"fmt"
	"log/slog"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
	"go.uber.org/zap/zapcore"

	"github.com/metaetcd/metaetcd"
)

const withPasswords = "user: bob:secret\nmembers: [{name: ash, endpoints: ['ash:2379'], user: 'bob:secret'}]"

func TestLogsShowNoPassword(t *testing.T) {
	cfg, err := metaetcd.ParseConfig([]byte(withPasswords))
	require.NoError(t, err)
	for _, value := range []any{
		cfg, *cfg, cfg.Credentials, &cfg.Credentials, cfg.Members[0], &cfg.Members[0], fmt.Sprint(cfg.Members),
		metaetcd.Credentials{Username: "bob:secret"},
		[]metaetcd.Member{{Name: "bob", Client: &clientv3.Client{Password: "secret"}}},
	} {
		var out bytes.Buffer
		fmt.Fprintf(&out, "%v %+[1]v %#[1]v\n", value)
		slog.New(slog.NewJSONHandler(&out, nil)).Info("", "value", value)
		slog.New(slog.NewTextHandler(&out, nil)).Info("", "value", value)
		core := zapcore.NewCore(zapcore.NewJSONEncoder(zapcore.EncoderConfig{}), zapcore.AddSync(&out), zap.InfoLevel)
		zap.New(core).Info("", zap.Any("value", value))
		for line := range strings.Lines(out.String()) {
			assert.Contains(t, line, "bob")
			assert.NotContains(t, line, "secret")
		}
	}
}

func TestStoredConfigurationKeepsItsPasswords(t *testing.T) {
	cfg, err := metaetcd.ParseConfig([]byte(withPasswords))
	require.NoError(t, err)
	type own struct {
		metaetcd.Credentials
		Members []metaetcd.ClusterConfig
	}
	want := own{cfg.Credentials, cfg.Members}
	text, err := json.Marshal(want) //nolint:staticcheck // TLS has functions, but is nil
	require.NoError(t, err)
	var got own
	require.NoError(t, json.Unmarshal(text, &got))
	require.Equal(t, want, got)
}

func mustReadConfig(t *testing.T, file string) *metaetcd.ConnConfig {
	t.Helper()
	cfg, err := metaetcd.ReadConfig(file)
	require.NoError(t, err)
	return cfg
}

func TestConnectConfigRejectsBadInput(t *testing.T) {
	file := configFile()
	rejects := func(want string, cfg *metaetcd.ConnConfig) {
		t.Helper()
		_, err := metaetcd.ConnectConfig(bounded(t), cfg)
		require.ErrorIs(t, err, metaetcd.ErrConfig, want)
		require.ErrorContains(t, err, want)
		require.NotContains(t, err.Error(), "xyzzy")
	}
	rejects("is nil", nil)
	rejects("no coordinator", &metaetcd.ConnConfig{})
	for want, credentials := range map[string]metaetcd.Credentials{
		"has a colon":        {Username: "root:xyzzy"},
		"needs a Username":   {Password: "xyzzy"},
		"NAME:PASSWORD":      {Username: "xyzzy"},
		"needs a user":       {PasswordFile: file},
		"no such file":       {Username: "root", PasswordFile: "xyzzy"},
		"not a regular file": {Username: "root", PasswordFile: t.TempDir()},
		"must hold one line": {Username: "root", PasswordFile: file},
		"with https://":      {TLS: &tls.Config{}},
	} {
		forAll, forOne := mustReadConfig(t, file), mustReadConfig(t, file)
		forAll.Credentials = credentials
		forOne.Members[1].Credentials = credentials
		rejects(want, forAll)
		rejects(want, forOne)
	}
	for _, name := range []string{"", "ash"} {
		cfg := mustReadConfig(t, file)
		cfg.Members[1].Name = name
		rejects("member", cfg)
	}
	_, err := metaetcd.ParseConfig([]byte("slotz: 1"))
	require.ErrorIs(t, err, metaetcd.ErrConfig)
	require.ErrorContains(t, err, "configuration: line 1")
	require.Empty(t, etcds["coordinator"].Keys())
}

func TestConnectConfigUsesTheChangesAndMakesNone(t *testing.T) {
	file := configFile(allOnAsh)
	changed := func() *metaetcd.ConnConfig {
		cfg := mustReadConfig(t, file)
		cfg.Members[0].Name = "oak"
		cfg.Placement = []metaetcd.Rule{{Members: []string{"oak"}}}
		return cfg
	}
	cfg := changed()
	for range 2 {
		c, err := metaetcd.ConnectConfig(bounded(t), cfg)
		require.NoError(t, err)
		require.Equal(t, []string{"oak"}, c.MembersOf("/k"))
		require.NoError(t, c.Close())
		require.Equal(t, changed(), cfg)
	}
}

func TestParseConfigMakesPathsAbsolute(t *testing.T) {
	dir, err := filepath.EvalSymlinks(t.TempDir())
	require.NoError(t, err)
	link := filepath.Join(t.TempDir(), "link")
	require.NoError(t, os.Symlink(dir, link))
	t.Chdir(link)
	cfg, err := metaetcd.ParseConfig([]byte("{cacert: ../a, coordinator: {cert: b, key: c}, members: [{name: ash, password-file: d}]}"))
	require.NoError(t, err)
	require.Equal(t, filepath.Dir(dir)+"/a", cfg.Credentials.CAFile)
	require.Equal(t, metaetcd.Credentials{CertFile: dir + "/b", KeyFile: dir + "/c"}, cfg.Coordinator.Credentials)
	require.Equal(t, dir+"/d", cfg.Members[0].Credentials.PasswordFile)
}
