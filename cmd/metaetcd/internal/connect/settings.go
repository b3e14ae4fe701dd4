package connect

import (
	"slices"
	"strings"

	"github.com/spf13/pflag"

	"github.com/metaetcd/metaetcd/cmd/metaetcd/internal/cli"
	"github.com/metaetcd/metaetcd/internal/configfile"
)

// Settings are --config and the flags for the fields of metaetcd.Config.
type Settings struct {
	fs      *pflag.FlagSet
	path    string
	file    *configfile.File // read once, because it may be a pipe
	values  []*setting
	serving bool
}

// AddSettings adds --config and the settings that every command needs.
func AddSettings(fs *pflag.FlagSet) *Settings {
	s := &Settings{fs: fs}
	fs.StringVar(&s.path, "config", "", "YAML configuration `file`")
	s.add(true)
	return s
}

// AddServingFlags adds the other settings, for a command that serves requests.
func (s *Settings) AddServingFlags() {
	s.serving = true
	s.add(false)
}

func (s *Settings) add(common bool) {
	for _, one := range configfile.Settings() {
		if one.Common != common {
			continue
		}
		value := &setting{Setting: one}
		s.values = append(s.values, value)
		if flag := s.fs.VarPF(value, one.Name, "", one.Usage); one.Type == "bool" {
			flag.NoOptDefVal = "true"
		}
	}
}

// File returns the configuration file, with its settings overridden by the
// flags. Without --config it starts from an empty file.
func (s *Settings) File() (*configfile.File, error) {
	if s.file == nil {
		file := &configfile.File{}
		if s.path != "" {
			var err error
			if file, err = configfile.Read(s.path); err != nil {
				return nil, cli.Usagef("--config: %w", err)
			}
		}
		s.file = file
	}
	for _, value := range s.values {
		if !s.fs.Changed(value.Name) {
			continue
		}
		if err := s.file.Set(value.Name, value.text); err != nil {
			return nil, cli.Usagef("--%s: %w", value.Name, err)
		}
	}
	return s.file, nil
}

// ServeSection applies the serve section of the file to the flags that neither
// the command line nor the environment has set.
func (s *Settings) ServeSection() error {
	file, err := s.File()
	if err != nil {
		return err
	}
	for _, entry := range file.Serve {
		if err := s.apply(file, entry); err != nil {
			return cli.Usagef("--config: %s: %w", s.path, err)
		}
	}
	return nil
}

func (s *Settings) apply(file *configfile.File, entry configfile.Flag) error {
	flag := s.fs.Lookup(entry.Name)
	if flag == nil || !inServeSection(flag) {
		var known []string
		s.fs.VisitAll(func(flag *pflag.Flag) {
			if inServeSection(flag) && !flag.Hidden {
				known = append(known, flag.Name)
			}
		})
		return entry.Errorf("serve: unknown key; %s", configfile.Suggest(entry.Name, known))
	}
	_, isSlice := flag.Value.(pflag.SliceValue)
	isList := isSlice || slices.Contains([]string{urlListType, memberListType}, flag.Value.Type())
	if entry.List && !isList {
		return entry.Errorf("%s: want a single value, but found a list", flag.Name)
	}
	if flag.Changed {
		return nil
	}
	value := strings.Join(entry.Values, ",")
	if kind, _ := pflag.UnquoteUsage(flag); kind == "file" || kind == "directory" {
		value = file.Path(value)
	} else if isSlice {
		value = strings.Join(configfile.SplitList(value), ",")
	}
	if err := s.fs.Set(flag.Name, value); err != nil {
		return entry.Errorf("%s: %s", flag.Name, rejection(flag, value, err))
	}
	return nil
}

func inServeSection(flag *pflag.Flag) bool { return flag.Name != "config" && flag.Name != "help" }
