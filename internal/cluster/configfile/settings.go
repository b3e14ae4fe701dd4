package configfile

import (
	"cmp"
	"errors"
	"fmt"
	"strconv"
	"time"
)

// Setting is a field of metaetcd.Config as users set it: by a key at the top
// level of the file, or by the flag of the same name.
type Setting struct {
	Name  string
	Type  string // as in a flag's help: int, bool, duration or string
	Usage string
	// Common is set if every command needs the setting. The others matter only
	// to a process that serves requests.
	Common bool

	set func(cfg *config, text string) error
}

// config is what the settings are stored in.
type config struct {
	Config
	// These two together make Config.AutoCompaction.
	mode      string
	retention retention
}

// Settings returns all settings.
func Settings() []Setting {
	common := func(s Setting) Setting {
		s.Common = true
		return s
	}
	return []Setting{
		common(number("segments", 0, func(c *config) *int { return &c.Placement.Policy.Segments },
			"number of leading path segments that determine a key's member; 0 means the whole key (default: as recorded)")),
		common(setting("separator", "string", parseSeparator, func(c *config) *byte { return &c.Placement.Policy.Separator },
			"`character` that ends a path segment (default: as recorded, or /)")),
		common(number("slots", 0, func(c *config) *int { return &c.Placement.Slots },
			"number of hash slots (default: as recorded, or 4096)")),
		common(number("member-max-txn-ops", 20, func(c *config) *int { return &c.MemberTxnOps },
			"the --max-txn-ops of the members (default 128, or their limit if it is lower)")),
		number("max-txn-ops", 0, func(c *config) *int { return &c.MaxTxnOps },
			"maximum number of operations in a client's transaction (default 128)"),
		setting("auto-compaction-mode", "string", parseMode, func(c *config) *string { return &c.mode },
			"`mode` of --auto-compaction-retention: periodic or revision (default periodic)"),
		setting("auto-compaction-retention", "string", parseRetention, func(c *config) *retention {
			return &c.retention
		},
			"`history` to keep: a duration or a number of hours, or in revision mode a number of revisions (default 0: no automatic compaction)"),
		common(setting("space-reserve", "int", parseReserve, func(c *config) *int { return &c.SpaceReserve },
			"`percentage` of each member's quota that puts leave free, so that deletes keep working (default 0: no reserve)")),
		duration("member-timeout", func(c *config) *time.Duration { return &c.MemberTimeout },
			"how long to wait for a member's response to a write before reading the outcome from its log (default 2s)"),
		duration("away-timeout", func(c *config) *time.Duration { return &c.AwayTimeout },
			"how long reads wait for an unavailable member before they fail (default: until their deadline)"),
		number("cache-entries", 0, func(c *config) *int { return &c.CacheEntries },
			"number of keys whose metadata is cached, so that writing them needs no read (default 65536)"),
		number("log-bytes", 0, func(c *config) *int64 { return &c.LogBytes },
			"memory for recent events, in `bytes` (default 67108864)"),
		duration("watch-progress-notify-interval", func(c *config) *time.Duration { return &c.ProgressInterval },
			"how long a watch that asks for progress notifications is idle before it gets one (default 5s)"),
		setting("canary", "bool", parseBool, func(c *config) *bool { return &c.Canary },
			"make the members verify all cached key state, which is slower; for trying out a new version"),
	}
}

func setting[T any](name, kind string, parse func(string) (T, error), field func(*config) *T, usage string) Setting {
	return Setting{Name: name, Type: kind, Usage: usage, set: func(cfg *config, text string) (err error) {
		*field(cfg), err = parse(text)
		return err
	}}
}

// number returns a setting that is at least minimum, or 0 for its default.
func number[N int | int64](name string, minimum N, field func(*config) *N, usage string) Setting {
	return setting(name, "int", func(text string) (N, error) { return parseNumber(text, minimum) }, field, usage)
}

func parseNumber[N int | int64](text string, minimum N) (N, error) {
	n, err := strconv.ParseInt(text, 0, 64)
	if err != nil || int64(N(n)) != n || n != 0 && N(n) < minimum {
		return 0, fmt.Errorf("want a whole number of at least %d", minimum)
	}
	return N(n), nil
}

func duration(name string, field func(*config) *time.Duration, usage string) Setting {
	return setting(name, "duration", func(text string) (time.Duration, error) {
		d, err := time.ParseDuration(text)
		if err != nil || d < 0 {
			return 0, errors.New("want a duration like 500ms, 5s or 10m")
		}
		return d, nil
	}, field, usage)
}

// MaxSpaceReserve is the highest Config.SpaceReserve. A higher number was
// probably meant as the percentage that may be used.
const MaxSpaceReserve = 50

func parseReserve(text string) (int, error) {
	percent, err := parseNumber(text, 0)
	if err != nil || percent > MaxSpaceReserve {
		return 0, fmt.Errorf("want a whole number from 0 to %d, like 10", MaxSpaceReserve)
	}
	return percent, nil
}

func parseBool(text string) (bool, error) {
	b, err := strconv.ParseBool(text)
	if err != nil {
		return false, errors.New("want true or false")
	}
	return b, nil
}

func parseSeparator(text string) (byte, error) {
	if len(text) != 1 {
		return 0, errors.New("want a single byte, like /")
	}
	return text[0], nil
}

// Set checks the value of a setting, and replaces the file's with it. An
// empty value restores the default.
func (f *File) Set(name, text string) error {
	for _, s := range Settings() {
		if s.Name != name {
			continue
		}
		if text == "" {
			delete(f.settings, name)
			return nil
		}
		if err := s.set(&config{}, text); err != nil {
			return err
		}
		if f.settings == nil {
			f.settings = map[string]string{}
		}
		f.settings[name] = text
		return nil
	}
	return errors.New("unknown setting")
}

// Has reports whether a setting is given, even if as 0.
func (f *File) Has(name string) bool {
	_, ok := f.settings[name]
	return ok
}

// KeepCommonSettings removes the settings that are only for a process that
// serves requests. A backup must not compact, for example.
func (f *File) KeepCommonSettings() {
	for _, s := range Settings() {
		if !s.Common {
			delete(f.settings, s.Name)
		}
	}
}

// progressInterval is the default for Config.ProgressInterval. A kube-apiserver
// resumes a watch at the last revision that it has heard of, and compacts what
// is older than five minutes. With etcd's default of ten minutes, every quiet
// watch would be compacted when its server restarts.
const progressInterval = 5 * time.Second

// Config returns the settings and the rules, without any clients.
func (f *File) Config() (Config, error) {
	var cfg config
	for _, s := range Settings() {
		if text, ok := f.settings[s.Name]; ok {
			if err := s.set(&cfg, text); err != nil {
				return Config{}, fmt.Errorf("%s: %w", s.Name, err)
			}
		}
	}
	for _, r := range f.Placement {
		cfg.Placement.Rules = append(cfg.Placement.Rules, r.Rule)
	}
	cfg.ProgressInterval = cmp.Or(cfg.ProgressInterval, progressInterval)
	var err error
	cfg.AutoCompaction, err = cfg.retention.in(cfg.mode)
	return cfg.Config, err
}
