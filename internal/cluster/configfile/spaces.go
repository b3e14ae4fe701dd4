package configfile

import (
	"regexp"
	"strings"
	"unicode"
	"unicode/utf8"
)

const (
	// blank matches what looks like a space, or like nothing.
	blank = `[\t\p{Zs}\x{200B}\x{2060}\x{FEFF}]`
	// quoted matches a value in quotes.
	quoted = `"(?:[^"\\]|\\.)*"|'(?:[^']|'')*'`
)

var (
	// lineStart matches a line up to its value: indentation, dashes and a key.
	lineStart = regexp.MustCompile(`^(?:` + blank + `|-)*(?:[\w-]+` + blank + `*:` + blank + `+)?`)
	// valueEnd matches the blanks after a value, and flowSign those around the
	// signs of [a, b] and {a: b}. Both match quoted values too, to skip them.
	valueEnd = regexp.MustCompile(quoted + `|` + blank + `+(?:#|\r?\n?$)`)
	flowSign = regexp.MustCompile(quoted + `|` + blank + `*[,:\[\]{}]` + blank + `*`)
)

// withPlainSpaces replaces the no-break and zero-width spaces that come from
// pasting a file from a web page. YAML would take them for a part of a key or a
// value. Those within a value stay.
func withPlainSpaces(text []byte) []byte {
	if !utf8.Valid(text) { // the parser reports it
		return text
	}
	var plain []byte
	for line := range strings.Lines(string(text)) {
		start := lineStart.FindString(line)
		value := valueEnd.ReplaceAllStringFunc(line[len(start):], plainBlanks)
		if strings.IndexAny(value, "[{") == 0 {
			value = flowSign.ReplaceAllStringFunc(value, plainBlanks)
		}
		plain = append(plain, plainBlanks(start)+value...)
	}
	return plain
}

// plainBlanks replaces the blanks in a match, unless it is a quoted value.
func plainBlanks(match string) string {
	if strings.ContainsAny(match, `"'`) {
		return match
	}
	return strings.Map(func(r rune) rune {
		switch {
		case unicode.Is(unicode.Zs, r):
			return ' '
		case r > unicode.MaxASCII: // it has no width
			return -1
		}
		return r
	}, match)
}
