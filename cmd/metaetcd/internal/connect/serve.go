package connect

import (
	"errors"
	"strings"

	"github.com/spf13/pflag"

	"github.com/metaetcd/metaetcd/cmd/metaetcd/internal/cli"
	"github.com/metaetcd/metaetcd/internal/cluster/configfile"
)

// ServeSection applies the serve section of the file to the flags that neither
// the command line nor the environment has set.
func (f *Flags) ServeSection() error { return f.ApplyServeSection(f.fs) }

// TrustCACert makes --ca-cert the default for --trusted-ca-file. In
// Azure/metaetcd it verifies the server's clients too, so its users would
// otherwise start a server that accepts any client. Call it once all other
// flags are set.
func (f *Flags) TrustCACert() error {
	if f.fs.Changed("ca-cert") && f.fs.Changed("cert-file") && !f.fs.Changed("trusted-ca-file") {
		return f.fs.Set("trusted-ca-file", f.credentials.CACert)
	}
	return nil
}

// ApplyServeSection is like [Flags.ServeSection] for a command that has only
// some of the flags of `metaetcd serve`, which are in serve. It skips the
// others.
func (s *Settings) ApplyServeSection(serve *pflag.FlagSet) error {
	file, err := s.File()
	if err != nil {
		return err
	}
	allowed := func(flag *pflag.Flag) bool { return flag != nil && flag.Name != "config" && flag.Name != "help" }
	var names []string
	serve.VisitAll(func(flag *pflag.Flag) {
		if allowed(flag) && !flag.Hidden {
			names = append(names, flag.Name)
		}
	})
	for _, entry := range file.Serve {
		flag := serve.Lookup(entry.Name)
		if !allowed(flag) {
			return s.invalid(entry.Errorf("serve: unknown key; %s", configfile.Suggest(entry.Name, names)))
		}
		if err := s.apply(file, entry, flag); err != nil {
			return s.invalid(entry.Errorf("%s: %w", flag.Name, err))
		}
	}
	return nil
}

func (s *Settings) invalid(err error) error { return cli.Usagef("--config: %s: %w", s.path, err) }

// apply sets this command's counterpart of a flag of `metaetcd serve`.
func (s *Settings) apply(file *configfile.File, entry configfile.Flag, flag *pflag.Flag) error {
	switch flag.Value.(type) {
	case pflag.SliceValue, *urlList, *memberList:
	default:
		if entry.List {
			return errors.New("want a single value, but found a list")
		}
	}
	own := s.fs.Lookup(flag.Name)
	if own == nil || own.Changed || own.Usage != flag.Usage { // dev's --members is not serve's
		return nil
	}
	value := configfile.FlagValue(own.Value.Type(), strings.Join(entry.Values, ","))
	if value == "" && !entry.List { // etcd's sample file has many such keys
		return nil
	}
	if err := checkForPassword(own, value); err != nil {
		return err
	}
	if _, ok := own.Value.(*setting); ok {
		return file.Set(own.Name, value)
	}
	if isPath(own) && value != "-" { // that is standard output
		value = file.Path(value)
	}
	if err := s.fs.Set(own.Name, value); err != nil {
		return rejection(own, value, err)
	}
	return clean(own)
}
