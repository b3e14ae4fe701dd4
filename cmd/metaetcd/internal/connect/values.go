package connect

import (
	"errors"
	"regexp"
	"strings"

	"github.com/spf13/pflag"

	"github.com/metaetcd/metaetcd/internal/cluster/configfile"
	"github.com/metaetcd/metaetcd/internal/settings"
)

// The types in this file implement pflag.Value. Their Set methods never fail,
// because pflag would repeat the value, which may hold a password.

// setting is the value of a flag for a field of metaetcd.Config.
type setting struct {
	settings.Setting
	text string
}

func (s *setting) Type() string   { return s.Setting.Type }
func (s *setting) String() string { return s.text }

func (s *setting) Set(text string) error {
	s.text = text
	return nil
}

// alias is the value of a flag that is another name for target.
type alias struct {
	fs     *pflag.FlagSet
	target string
}

func (a alias) Type() string   { return "alias" }
func (a alias) String() string { return "" }

func (a alias) Set(text string) error {
	if a.fs.Changed(a.target) { // the environment must not override the command line
		return nil
	}
	return a.fs.Set(a.target, text)
}

// urlList is a comma-separated list of endpoints. The flag may be repeated.
type urlList []string

func (l *urlList) Type() string   { return "urls" }
func (l *urlList) String() string { return strings.Join(*l, ",") }

func (l *urlList) Set(text string) error {
	*l = append(*l, configfile.SplitList(text)...)
	return nil
}

// memberList is the value of --member. The environment variable lists all
// members, separated by spaces.
type memberList []string

func (l *memberList) Type() string   { return "member" }
func (l *memberList) String() string { return strings.Join(*l, " ") }

func (l *memberList) Set(text string) error {
	*l = append(*l, text)
	return nil
}

var (
	spacedEquals = regexp.MustCompile(`\s*=\s*`)
	plainName    = regexp.MustCompile(`^[^=:/@,\s]+$`)
	// userinfo matches a URL with a password, which may contain any separator.
	userinfo = regexp.MustCompile(`(?s)(^|[=,\s])(https?://|[^=,\s/:]*:[^/]).*@`)
)

// parse returns the members. NAME= begins a member, and commas or spaces
// separate the URLs.
func (l *memberList) parse() ([]configfile.Member, error) {
	errForm := errors.New("want NAME=URL[,URL…], as in ash=http://10.0.0.1:2379; --members takes URLs without names")
	var all []configfile.Member
	for _, text := range *l {
		if userinfo.MatchString(text) {
			return nil, configfile.ErrCredentialsInURL
		}
		first := len(all)
		for _, item := range configfile.SplitList(strings.Fields(spacedEquals.ReplaceAllString(text, "="))...) {
			if name, url, ok := strings.Cut(item, "="); ok && name != "" && !strings.Contains(name, "://") {
				all, item = append(all, configfile.Member{Name: name}), url
			}
			if len(all) == first {
				return nil, errForm
			}
			last := &all[len(all)-1]
			last.Endpoints = append(last.Endpoints, item)
		}
	}
	return all, nil
}
