package main

import (
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"unicode/utf8"

	"github.com/spf13/cobra"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
)

// walk calls f with every command, and the words that select it.
func walk(cmd *cobra.Command, f func(cmd *cobra.Command, path []string)) {
	f(cmd, strings.Fields(cmd.CommandPath())[1:])
	for _, sub := range cmd.Commands() {
		walk(sub, f)
	}
}

// rejected runs a command line that must be a usage error, and returns the
// message.
func rejected(t *testing.T, args ...string) string {
	t.Helper()
	o := call(t, args...)
	require.Equal(t, 2, o.code, "%q: %s", args, o.stderr)
	require.Empty(t, o.stdout, args)
	require.Equal(t, 1, strings.Count(o.stderr, "\n"), o.stderr)
	require.NotContains(t, o.stderr, "; ;")
	return o.stderr
}

// No command succeeds with a word that it does not take, however deep it is.
func TestEveryCommandRejectsStrayWords(t *testing.T) {
	root := newRoot(func() {})
	root.InitDefaultCompletionCmd()
	walk(root, func(cmd *cobra.Command, path []string) {
		with := func(words ...string) []string { return slices.Concat(path, words) }
		t.Run(cmd.CommandPath(), func(t *testing.T) {
			require.Contains(t, succeed(t, with("--help")...), "Usage:")
			require.Contains(t, succeed(t, append([]string{"help"}, path...)...), "Usage:")
			require.Contains(t, rejected(t, append([]string{"help"}, with("stray")...)...), `unknown command "stray"`)
			rejected(t, with("--stray")...)
			if cmd.Runnable() {
				// Use names each argument after the command.
				tooMany := slices.Repeat([]string{"stray"}, len(strings.Fields(cmd.Use)))
				require.Regexp(t, `unknown command "stray"|usage: `, rejected(t, with(tooMany...)...))
			} else {
				for _, words := range [][]string{{"stray"}, {"stray", "--help"}, {"--config=x", "stray", "b.db"}, {"--", "stray"}} {
					require.Contains(t, rejected(t, with(words...)...), `unknown command "stray"`)
				}
				require.Contains(t, rejected(t, with("")...), `unknown command ""`)
				if cmd != root {
					require.Contains(t, rejected(t, path...), "needs a command")
				}
			}
			if cmd != root && !cmd.Hidden && !cmd.Parent().Runnable() {
				typo := with()
				typo[len(typo)-1] += "x"
				require.Regexp(t, `; did you mean .*`+cmd.Name()+`.*\?\n`, rejected(t, typo...))
			}
		})
	})
}

func TestMessagesForTypos(t *testing.T) {
	for args, want := range map[string]string{
		"stauts":                            `unknown command "stauts" for "metaetcd"; did you mean status?`,
		"snapshot sav b.db --config c.yaml": `unknown command "sav" for "metaetcd snapshot"; did you mean save?`,
		"snapshot backup":                   `unknown command "backup" for "metaetcd snapshot"; want save or status`,
		"snapshot":                          `"metaetcd snapshot" needs a command: save or status`,
		"snapshot save":                     `accepts 1 arg(s), received 0; usage: metaetcd snapshot save FILE [flags]`,
		"status --confg c.yaml":             `unknown flag: --confg; did you mean --config?`,
		"status now":                        `unknown command "now" for "metaetcd status"; usage: metaetcd status [flags]`,
	} {
		require.Equal(t, "metaetcd: "+want+"\n", rejected(t, strings.Fields(args)...))
	}
	for _, args := range []string{"status --user root secret", "status root:secret", "snapshot http://root:secret@127.0.0.1:1"} {
		require.NotContains(t, rejected(t, strings.Fields(args)...), "secret")
	}
}

func TestHelpVersionAndCompletionSucceed(t *testing.T) {
	require.Regexp(t, `Setup Commands:\n  certificates `, succeed(t))
	require.Contains(t, succeed(t, "--version"), "metaetcd version ")
	require.Contains(t, succeed(t, "completion", "bash"), "__start_metaetcd")
	require.Contains(t, succeed(t, cobra.ShellCompRequestCmd, "snapshot", "sa"), "save")
}

func TestHelpFitsEightyColumns(t *testing.T) {
	walk(newRoot(func() {}), func(_ *cobra.Command, path []string) {
		for line := range strings.SplitSeq(succeed(t, append(path, "--help")...), "\n") {
			assert.LessOrEqual(t, utf8.RuneCountInString(line), 80, "%s: %s", path, line)
		}
	})
	require.Regexp(t, `\n      --dial-timeout duration\n {10}timeout for [^-]+\(default\s+10s\)\n`, succeed(t, "status", "--help"))
	require.Contains(t, succeed(t, "wipe", "--help"), "\n  -y, --yes\n")
}

// Operators export the variable once, and then run all commands.
func TestConfigFromTheEnvironment(t *testing.T) {
	missing := filepath.Join(t.TempDir(), "missing.yaml")
	t.Setenv("METAETCD_CONFIG", missing)
	for _, args := range []string{"status", "node status", "certificates", "certificates replace-authority begin"} {
		require.Contains(t, rejected(t, strings.Fields(args)...), missing)
		require.Contains(t, rejected(t, append(strings.Fields(args), "--config", missing+".flag")...), missing+".flag")
	}
	succeed(t, "version")
}
