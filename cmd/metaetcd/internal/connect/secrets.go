package connect

import (
	"cmp"
	"errors"
	"fmt"
	"os"
	"regexp"
	"slices"
	"strconv"
	"strings"

	"github.com/spf13/pflag"

	"github.com/metaetcd/metaetcd/cmd/metaetcd/internal/backup/store"
	"github.com/metaetcd/metaetcd/internal/cluster/configfile"
)

var (
	// userFlag matches the flags that take a password, also as an item of a list.
	userFlag = regexp.MustCompile(`(^|,)--?(from-)?user(=|$)`)
	// urlWithUser matches a URL that is followed by an @. A password may contain
	// any character, so the @ need not be in the URL's authority.
	urlWithUser    = regexp.MustCompile(`(?is)https?://.*@`)
	bucketWithUser = regexp.MustCompile(`(?is)s3://.*@`)
)

// checkForPassword rejects a value that has a password in the wrong place, from
// where it would reach a log or an error.
func checkForPassword(flag *pflag.Flag, value string) error {
	kind, _ := pflag.UnquoteUsage(flag)
	switch {
	case userFlag.MatchString("--" + flag.Name):
		return nil
	case userFlag.MatchString(value): // as in --config $UNSET --user=…
		return errors.New("its value is missing")
	case urlWithUser.MatchString(value), kind == "URLs" && isList(flag) && userinfo.MatchString(value):
		return configfile.ErrCredentialsInURL
	case bucketWithUser.MatchString(value):
		return store.ErrCredentials
	}
	return nil
}

// Redact removes what may be a password from an error that the parsers of the
// command line and the environment have returned. They quote their input.
func Redact(err error, args []string) error {
	var words []string
	for _, arg := range args {
		name, value, _ := strings.Cut(arg, "=")
		words = append(words, arg, name, value, arg[min(2, len(arg)):]) // the last is the value in -wVALUE
	}
	for _, variable := range os.Environ() {
		if name, value, _ := strings.Cut(variable, "="); strings.HasPrefix(name, "METAETCD_") {
			words = append(words, value)
		}
	}
	slices.SortFunc(words, func(a, b string) int { return cmp.Compare(len(b), len(a)) })
	message := err.Error()
	for _, word := range words {
		if strings.ContainsAny(strings.Trim(word, ":@"), ":@") {
			message = strings.NewReplacer(strconv.Quote(word), `"***"`, word, "***").Replace(message)
		}
	}
	return errors.New(message)
}

// rejection says why a flag rejected a value, without repeating the value.
func rejection(flag *pflag.Flag, value string, err error) error {
	switch kind := flag.Value.Type(); {
	case kind == "bool":
		return errors.New("want true or false")
	case kind == "duration":
		return errors.New("want a duration like 500ms, 5s or 10m")
	case strings.Contains(kind, "int"):
		return fmt.Errorf("want a whole number in the range of %s", kind)
	}
	if invalid, ok := errors.AsType[*pflag.InvalidValueError](err); ok {
		err = invalid.Unwrap()
	}
	return errors.New(strings.ReplaceAll(err.Error(), strconv.Quote(value), "the value"))
}
