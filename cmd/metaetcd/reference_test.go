package main

import (
	"flag"
	"fmt"
	"os"
	"slices"
	"strings"
	"testing"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"
	"github.com/stretchr/testify/require"
)

var rewrite = flag.Bool("rewrite", false, "make TestFlagReference write the page")

func TestFlagReference(t *testing.T) {
	const page = "../../docs/operations/flags.md"
	want := flagReference(newRoot(func() {}))
	if *rewrite {
		require.NoError(t, os.WriteFile(page, []byte(want), 0o644))
	}
	got, err := os.ReadFile(page)
	require.NoError(t, err)
	require.Equal(t, want, string(got), "the flags have changed: run make flags")
}

const referenceIntro = `# Flags

<!-- Generated from the command by "make flags". Do not edit. -->

A flag overrides its environment variable, such as ` + "`METAETCD_DIAL_TIMEOUT`" + `, which overrides the
[configuration file](configure.md). Flags may have one dash or two.
`

// flagReference returns a table of flags for each set of commands that share
// some.
func flagReference(root *cobra.Command) string {
	var rows []string
	users := map[string][]string{} // the commands that have a row
	walk(root, func(cmd *cobra.Command, path []string) {
		cmd.Flags().VisitAll(func(f *pflag.Flag) {
			if f.Hidden || cmd.Hidden {
				return
			}
			row := referenceRow(f)
			if users[row] == nil {
				rows = append(rows, row)
			}
			users[row] = append(users[row], strings.Join(path, " "))
		})
	})
	slices.SortStableFunc(rows, func(a, b string) int {
		if more := len(users[b]) - len(users[a]); more != 0 {
			return more
		}
		return slices.Compare(users[a], users[b])
	})
	var page strings.Builder
	page.WriteString(referenceIntro)
	for i, row := range rows {
		if i == 0 || !slices.Equal(users[row], users[rows[i-1]]) {
			fmt.Fprintf(&page, "\n## %s\n\n| Flag | Meaning |\n| --- | --- |\n", strings.Join(users[row], ", "))
		}
		page.WriteString(row)
	}
	return page.String()
}

var markdown = strings.NewReplacer("|", `\|`, "*", `\*`, "<", `\<`, "[", `\[`)

func referenceRow(f *pflag.Flag) string {
	name := "--" + f.Name
	if f.Shorthand != "" {
		name = "-" + f.Shorthand + ", " + name
	}
	kind, usage := pflag.UnquoteUsage(f)
	if f.NoOptDefVal == "" {
		name += "=" + kind
	}
	usage = markdown.Replace(usage)
	switch value := strings.Trim(f.DefValue, "[]"); {
	case f.Name == "name": // the page must be the same on every machine
		usage += " (default: the host name)"
	case !slices.Contains([]string{"", "0", "0s", "false"}, value):
		usage += " (default `" + value + "`)"
	}
	return fmt.Sprintf("| `%s` | %s |\n", strings.ReplaceAll(name, "|", `\|`), usage)
}
