package connect

import (
	"github.com/spf13/pflag"

	"github.com/metaetcd/metaetcd/cmd/metaetcd/internal/cli"
	"github.com/metaetcd/metaetcd/internal/cluster/configfile"
	"github.com/metaetcd/metaetcd/internal/settings"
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
	for _, one := range settings.All() {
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
	if !s.serving {
		s.file.KeepCommonSettings()
	}
	return s.file, nil
}
