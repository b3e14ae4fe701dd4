package cli

import (
	"fmt"
	"strings"
	"unicode/utf8"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"
)

// helpWidth is the number of columns that help may take.
const helpWidth = 80

func init() { cobra.AddTemplateFunc("describeFlags", describeFlags) }

// WrapHelp makes cobra's part of the help fit helpWidth. The commands' own texts
// are wrapped in the source.
func WrapHelp(root *cobra.Command) {
	root.SetUsageTemplate(strings.NewReplacer(
		".LocalFlags.FlagUsages", "describeFlags .LocalFlags",
		"for more information about a command", "for more about a command",
	).Replace(root.UsageTemplate()))
}

// describeFlags puts each flag's description below its name. In pflag's layout, with
// the description to the right of the name, etcd's long names would leave only a few
// words to a line.
func describeFlags(fs *pflag.FlagSet) string {
	var text strings.Builder
	fs.VisitAll(func(f *pflag.Flag) {
		if f.Hidden {
			return
		}
		alone := pflag.NewFlagSet("", pflag.ContinueOnError)
		alone.AddFlag(f)
		shorthand, rest, _ := strings.Cut(alone.FlagUsages(), "--")
		name, description, _ := strings.Cut(rest, "  ")
		name = strings.TrimSuffix(name, "[=true|false]") // pflag adds this suffix to only some boolean flags
		fmt.Fprintf(&text, "%s--%s\n%s", shorthand, name, wrap(description, "          "))
	})
	return text.String()
}

// wrap breaks text into indented lines.
func wrap(text, indent string) string {
	var lines []string
	for word := range strings.FieldsSeq(text) {
		last := len(lines) - 1
		if last >= 0 && utf8.RuneCountInString(lines[last]+" "+word) <= helpWidth {
			lines[last] += " " + word
		} else {
			lines = append(lines, indent+word)
		}
	}
	return strings.Join(lines, "\n") + "\n"
}
