package backup

import (
	"slices"

	"github.com/spf13/pflag"

	"github.com/metaetcd/metaetcd/cmd/metaetcd/internal/backup"
	"github.com/metaetcd/metaetcd/cmd/metaetcd/internal/cli"
)

// addSelectionFlags adds --prefix and --exact.
func addSelectionFlags(fs *pflag.FlagSet, s *backup.Selection) {
	fs.StringArrayVar(&s.Prefixes, "prefix", nil, "choose the keys that begin with this `text`; repeatable")
	fs.StringArrayVar(&s.Keys, "exact", nil, "choose exactly this `key`; repeatable")
}

// checkSelection rejects what an unset variable of a script would give.
func checkSelection(s backup.Selection) error {
	if slices.Contains(s.Prefixes, "") || slices.Contains(s.Keys, "") {
		return cli.Usagef("--prefix and --exact must not be empty")
	}
	return nil
}
