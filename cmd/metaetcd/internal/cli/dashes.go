package cli

import (
	"regexp"
	"slices"
	"strings"

	"github.com/spf13/cobra"
)

var oneDash = regexp.MustCompile(`^-[a-z][a-z0-9-]+$`)

// withTwoDashes turns -flag into --flag. etcd takes both, but pflag reads the
// first as a series of one-letter flags. Values stay as they are.
func withTwoDashes(root *cobra.Command, args []string) []string {
	cmd, _, _ := root.Find(args) // checkPath reports an unknown command
	cmd.InitDefaultHelpFlag()
	fs := cmd.Flags()
	args = slices.Clone(args)
	for i := 0; i < len(args) && args[i] != "--"; i++ {
		word, _, hasValue := strings.Cut(args[i], "=")
		flag := fs.Lookup(strings.TrimLeft(word, "-"))
		switch {
		case !strings.HasPrefix(word, "-"):
			continue
		case len(word) == 2:
			flag = fs.ShorthandLookup(word[1:])
		case oneDash.MatchString(word) && (flag != nil || fs.ShorthandLookup(word[1:2]) == nil): // not -wjson
			args[i] = "-" + args[i]
		}
		if flag != nil && flag.NoOptDefVal == "" && !hasValue {
			i++
		}
	}
	return args
}
