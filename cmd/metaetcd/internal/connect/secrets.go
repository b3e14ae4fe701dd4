package connect

import (
	"errors"
	"strconv"
	"strings"

	"github.com/spf13/pflag"
)

// rejection says why a flag rejected a value, without repeating the value.
func rejection(flag *pflag.Flag, value string, err error) string {
	switch kind := flag.Value.Type(); {
	case kind == "bool":
		return "want true or false"
	case kind == "duration":
		return "want a duration like 500ms, 5s or 10m"
	case strings.Contains(kind, "int"):
		return "want a whole number in the range of " + kind
	}
	if invalid, ok := errors.AsType[*pflag.InvalidValueError](err); ok {
		err = invalid.Unwrap()
	}
	return strings.ReplaceAll(err.Error(), strconv.Quote(value), "the value")
}
