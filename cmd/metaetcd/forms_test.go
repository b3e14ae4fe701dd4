package main

import (
	"strings"
	"testing"

	"github.com/spf13/pflag"
	"github.com/stretchr/testify/require"

	"github.com/metaetcd/metaetcd/cmd/metaetcd/internal/command/serve"
)

// accepted checks that serve takes its flags, and goes on to miss its clusters.
func accepted(t *testing.T, args ...string) {
	t.Helper()
	require.Contains(t, rejected(t, append([]string{"serve", anyPort}, args...)...), "no coordinator", args)
}

func TestFlagsWithOneDash(t *testing.T) {
	accepted(t, "-name", "ash", "-enable-pprof", "-max-request-bytes=1000", "-experimental-enable-distributed-tracing=false")
	require.Contains(t, succeed(t, "serve", "-help"), "Usage:")
	require.Contains(t, succeed(t, "-version"), "metaetcd version ")
	for args, want := range map[string]string{
		"serve -data-dir /var/lib/etcd":          "--data-dir belongs on the etcd servers",
		"serve -enable-pprof -log-format -name":  `--log-format "-name"`,
		"status -confg c.yaml":                   "unknown flag: --confg; did you mean --config?",
		"-config none.yaml member list":          "open none.yaml",
		"member list -wjson -write-out=json":     "no coordinator",
		"snapshot status -w json -- -write-out":  " -write-out",
		"member list -w json -dial-timeout soon": `"soon" for "--dial-timeout"`,
	} {
		require.Contains(t, call(t, strings.Fields(args)...).stderr, want, args)
	}
}

// Templates leave values empty, and so does etcd's sample file.
func TestEmptyValuesMeanTheDefault(t *testing.T) {
	var noValue, emptyString string
	serve.Command().Flags().VisitAll(func(flag *pflag.Flag) {
		if flag.Name == "config" {
			return
		}
		noValue += "  " + flag.Name + ":\n"
		emptyString += "  " + flag.Name + ": ''\n"
		if kind := flag.Value.Type(); kind == "string" || kind == "stringSlice" || kind == "level" {
			accepted(t, "--"+flag.Name+"=", anyPort)
		}
	})
	accepted(t, configFlag(t, "serve:\n"+noValue))
	accepted(t, configFlag(t, "serve:\n"+emptyString))
	require.Contains(t, rejected(t, "serve", configFlag(t, "serve:\n  trusted_ca_file:\n")), "unknown key")
}

func TestValuesAsInEtcdsFile(t *testing.T) {
	accepted(t, configFlag(t, "canary: on\nlog-bytes: 6.7108864e+07\nserve:\n  enable-pprof: Yes\n  auto-tls: no\n"))
	for text, want := range map[string]string{
		"client-cert-auth: yes":             "--client-cert-auth needs --trusted-ca-file",
		"max-request-bytes: 2.147483e+09":   "--max-request-bytes is 2147483000,",
		"max-request-bytes: 1.5":            "want a whole number",
		"log-format: 1e3\n  name: whatever": `--log-format "1e3"`,
	} {
		require.Contains(t, rejected(t, "serve", anyPort, configFlag(t, "serve:\n  "+text+"\n")), want)
	}
}
