package cli

import (
	"errors"
	"os"

	"github.com/spf13/pflag"

	"go.etcd.io/etcd/pkg/v3/flags"
)

// variableAnnotation names the environment variable of a flag.
const variableAnnotation = "variable"

// SetVariable makes a string flag read another environment variable than the one
// that its name implies, which means something else to other commands.
func SetVariable(fs *pflag.FlagSet, flag, variable string) {
	_ = fs.SetAnnotation(flag, variableAnnotation, []string{variable}) // fails only for an unknown flag
}

// SetFromEnvironment sets the flags that the command line has not set from their
// environment variables.
func SetFromEnvironment(fs *pflag.FlagSet) (err error) {
	fs.VisitAll(func(flag *pflag.Flag) {
		if own := flag.Annotations[variableAnnotation]; own != nil && !flag.Changed {
			// Even an empty value marks the flag as set, which hides the usual variable.
			err = errors.Join(err, fs.Set(flag.Name, os.Getenv(own[0])))
		}
	})
	return errors.Join(err, flags.SetPflagsFromEnv(nil, "METAETCD", fs))
}
