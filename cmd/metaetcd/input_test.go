package main

import (
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"
	"github.com/stretchr/testify/require"

	"github.com/metaetcd/metaetcd/cmd/metaetcd/internal/command/dev"
	"github.com/metaetcd/metaetcd/cmd/metaetcd/internal/command/serve"
	"github.com/metaetcd/metaetcd/internal/cluster/configfile"
	"github.com/metaetcd/metaetcd/internal/settings"
)

// configFlag writes a configuration file, and returns the flag that names it.
func configFlag(t *testing.T, text string) string {
	t.Helper()
	path := filepath.Join(t.TempDir(), "metaetcd.yaml")
	require.NoError(t, os.WriteFile(path, []byte(text), 0o600))
	return "--config=" + path
}

func TestEverySettingIsAFlag(t *testing.T) {
	for _, cmd := range []*cobra.Command{serve.Command(), dev.Command(serve.Command().Flags())} {
		for _, s := range settings.All() {
			require.NotNil(t, cmd.Flags().Lookup(s.Name), "%s --%s", cmd.Name(), s.Name)
		}
	}
}

// No command line here names any cluster, so all are usage errors.
func TestPasswordsAreNeverPrinted(t *testing.T) {
	hidden := func(args ...string) {
		t.Helper()
		o := call(t, args...)
		require.Equal(t, 2, o.code, "%q: %s", args, o.stderr)
		require.NotContains(t, o.stdout+o.stderr, "xyzzy", args)
	}
	serve.Command().Flags().VisitAll(func(flag *pflag.Flag) {
		hidden("serve", anyPort, "--"+flag.Name+"=http://root:xyzzy,xyzzy@127.0.0.1:1")
		if flag.NoOptDefVal == "" { // the flag takes the next argument for its value
			hidden("serve", anyPort, "--"+flag.Name, "--user=root:xyzzy")
		}
	})
	for _, password := range []string{"xyzzy", "xyzzy,xyzzy", "xyzzy=xyzzy", "xyzzy xyzzy", `xyzzy"/%#xyzzy`, "1/xyzzy@xyzzy"} {
		user := "root:" + password
		url := "http://" + user + "@127.0.0.1:1"
		for _, args := range [][]string{
			{"status", "--member", url},
			{"status", "--member", "ash=" + url},
			{"status", "--coordinator", url},
			{"status", "--member", user + "@127.0.0.1:1"},
			{"status", "--member", "ash=" + user + "@127.0.0.1:1"},
			{"status", "--members", user + "@127.0.0.1:1"},
			{"status", "--coordinator", user + "@127.0.0.1:1", "--member=ash=127.0.0.1:1"},
			{"status", "--user", password, "--coordinator=127.0.0.1:1", "--member=ash=127.0.0.1:1"},
			{"status", "--user", "root", password},
			{"status", "--usr=" + user},
			{"status", "-user=" + user},
			{"status", "-u" + user},
			{"status", "-w" + user},
			{"status", "---user=" + user},
			{"status", "--user " + user},
			{"status", "--dial-timeout", user},
			{"status", url},
			{url},
			{"import", "--from", url},
			{"import", "--from", user + "@127.0.0.1:1"},
			{"import", "--follow", "--from", "s3://" + user + "@bucket"},
			{"import", "--from=127.0.0.1:1", "--from-prefix", url},
			{"serve", anyPort, configFlag(t, "serve:\n  advertise-client-urls: '"+url+"'\n")},
			{"serve", anyPort, configFlag(t, "serve:\n  max-request-bytes: '"+user+"'\n")},
		} {
			hidden(args...)
		}
	}
	hidden("serve", anyPort, configFlag(t, "serve: {user: root:a,xyzzy: b}"))
	for _, name := range []string{"MEMBER", "MEMBERS", "COORDINATOR", "CONFIG", "DIAL_TIMEOUT"} {
		t.Setenv("METAETCD_"+name, "http://root:xyzzy@127.0.0.1:1")
		hidden("status")
		t.Setenv("METAETCD_"+name, "")
	}
}

func TestConfigurationErrors(t *testing.T) {
	const clusters = "--coordinator=127.0.0.1:1 --member=ash=127.0.0.1:2 "
	const serve, dev = "serve " + anyPort + " ", "dev " + anyPort + " "
	badRule := configFlag(t, "placement:\n- {prefix: /a/, members: [ash, oak]}\n- {prefix: /a/}\n")
	for args, want := range map[string]string{
		serve + configFlag(t, "serve:\n- trusted-ca-file: ca.pem\n"): "line 2: serve: want lines",
		serve + configFlag(t, "serve:\n  trusted_ca_file: ca.pem\n"): "line 2, column 3: serve: unknown key; did you mean trusted-ca-file?",
		serve + configFlag(t, "serve:\n  trusted-ca-file: [a, b]\n"): "line 2, column 3: trusted-ca-file: want a single value",
		serve + configFlag(t, "serve:\n  client-cert-auth: sure\n"):  "line 2, column 3: client-cert-auth: want true or false",
		serve + configFlag(t, "serve:\n  away-timeout: soon\n"):      "line 2, column 3: away-timeout: want a duration",
		serve + configFlag(t, "serve:\n  config: other.yaml\n"):      "line 2, column 3: serve: unknown key",
		serve + clusters + "--member-max-txn-ops=8":                  "--member-max-txn-ops: want a whole number of at least 20",
		serve + clusters + "--auto-compaction-mode=hourly":           "--auto-compaction-mode: want periodic or revision",
		serve + clusters + "--members=127.0.0.1:3":                   "either --member or --members",
		serve + "--members=ash=127.0.0.1:3":                          "--members takes URLs without names",
		serve + clusters + badRule:                                   `line 2, column 3: placement rule for prefix "/a/": there is no member "oak"`,
		"import --from=127.0.0.1:3 " + clusters + badRule:            `line 2, column 3: placement rule for prefix "/a/"`,
		dev + badRule:                  `line 3, column 3: the placement rules for prefix "/a/" and prefix "/a/"`,
		dev + "--members=1 " + badRule: "--members is 1, but the configuration file names 2 members",
		dev + configFlag(t, "serve:\n  dial-timeout: 1s\n  port: 1\n"): "line 3, column 3: serve: unknown key",
	} {
		o := call(t, strings.Fields(args)...)
		require.Equal(t, 2, o.code, "%s: %s", args, o.stderr)
		require.Contains(t, o.stderr, want)
	}
}

func TestCertificatesImplyHTTPS(t *testing.T) {
	c := configfile.Cluster{Endpoints: []string{"a:1, http://localhost:2"}}
	require.NoError(t, c.Resolve(configfile.Credentials{CACert: makeCertificates(t, t.TempDir()).ca}))
	require.Equal(t, []string{"https://a:1", "http://localhost:2"}, c.Endpoints)
}
