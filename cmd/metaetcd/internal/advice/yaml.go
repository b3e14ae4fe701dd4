package advice

import (
	"encoding/base64"
	"fmt"
	"regexp"
	"strconv"
	"strings"
	"unicode/utf8"

	"github.com/metaetcd/metaetcd/internal/keyspace"
)

// yamlOf returns the part of a configuration file that gives a ring its placement.
func yamlOf(ring *keyspace.Ring, separator byte) string {
	var text strings.Builder
	rules := ring.Rules()
	if len(rules) == 0 || rules[0].Prefix+rules[0].Start+rules[0].End != "" { // some keys may have no rule
		fmt.Fprintf(&text, "segments: %d\n", ring.Policy().Segments)
	}
	if separator != keyspace.DefaultSeparator {
		fmt.Fprintf(&text, "separator: %s\n", scalar(string([]byte{separator})))
	}
	if len(rules) > 0 {
		text.WriteString("placement:\n")
	}
	for _, r := range rules {
		fmt.Fprintf(&text, "  - {%s}\n", strings.Join(fieldsOf(r), ", "))
	}
	return text.String()
}

func fieldsOf(r keyspace.Rule) (fields []string) {
	for _, f := range []struct{ name, key string }{{"prefix", r.Prefix}, {"start", r.Start}, {"end", r.End}} {
		if f.key != "" {
			fields = append(fields, f.name+": "+scalar(f.key))
		}
	}
	if len(r.Members) > 0 {
		members := make([]string, len(r.Members))
		for i, name := range r.Members {
			members[i] = scalar(name)
		}
		fields = append(fields, "members: ["+strings.Join(members, ", ")+"]")
	}
	if r.Segments > 0 {
		fields = append(fields, fmt.Sprint("segments: ", r.Segments))
	}
	return fields
}

// plainText matches text that needs no quotes.
var plainText = regexp.MustCompile(`^[a-z/][a-z0-9/._-]*$`)

// scalar returns any bytes as one line of printable ASCII. YAML has all of Go's escapes,
// but its \xff is a character, so what is not UTF-8 must be binary.
func scalar(text string) string {
	switch {
	case plainText.MatchString(text) && text != "null":
		return text
	case utf8.ValidString(text):
		return strconv.QuoteToASCII(text)
	}
	return `!!binary "` + base64.StdEncoding.EncodeToString([]byte(text)) + `"`
}
