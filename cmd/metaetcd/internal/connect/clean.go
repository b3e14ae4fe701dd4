package connect

import (
	"errors"
	"fmt"
	"strings"

	"github.com/spf13/pflag"

	"github.com/metaetcd/metaetcd/internal/cluster/configfile"
)

// Clean brings the parsed flags of any command into their clean form: it
// expands ~ in paths, trims the items of lists, and takes any other empty
// string for the default. It rejects a password in a flag that takes none.
func Clean(fs *pflag.FlagSet) (err error) {
	fs.Visit(func(flag *pflag.Flag) {
		if failed := clean(flag); failed != nil {
			err = errors.Join(err, fmt.Errorf("--%s: %w", flag.Name, failed))
		}
	})
	return err
}

func clean(flag *pflag.Flag) error {
	value := flag.Value.String()
	list, isSlice := flag.Value.(pflag.SliceValue)
	if isSlice {
		value = strings.Join(list.GetSlice(), ",")
	}
	if err := checkForPassword(flag, value); err != nil {
		return err
	}
	if isSlice && isList(flag) {
		return list.Replace(configfile.SplitList(value))
	}
	if isPath(flag) {
		return flag.Value.Set(configfile.ExpandHome(value))
	}
	if value == "" && flag.Value.Type() == "string" && flag.DefValue != "" {
		return flag.Value.Set(flag.DefValue)
	}
	return nil
}

// isList reports whether a flag takes a comma-separated list.
func isList(flag *pflag.Flag) bool { return flag.Value.Type() == "stringSlice" }

// isPath reports whether a flag's help calls its value a file or a directory.
func isPath(flag *pflag.Flag) bool {
	kind, _ := pflag.UnquoteUsage(flag)
	return flag.Value.Type() == "string" && (kind == "file" || kind == "directory")
}
