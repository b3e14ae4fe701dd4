package metaetcd_test

import (
	"crypto/tls"
	"fmt"
	"os"
	"path/filepath"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/metaetcd/metaetcd"
)

func TestPrintingAConnConfigShowsNoPassword(t *testing.T) {
	cfg, err := metaetcd.ParseConfig([]byte("user: alice:secret\nmembers: [{name: ash, user: 'bob:secret'}]"))
	require.NoError(t, err)
	text := fmt.Sprintf("%v %+[1]v %#[1]v", cfg)
	require.Contains(t, text, "bob")
	require.NotContains(t, text, "secret")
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
