// Package textfile turns the bytes of a file that a person has saved into UTF-8. The
// configuration file, password files and PEM files all go through it.
package textfile

import (
	"golang.org/x/text/encoding/unicode"
	"golang.org/x/text/transform"
)

// Decode removes a leading byte order mark, and converts the text from UTF-16 if the mark
// says so. It returns other bytes unchanged, even if they are not valid UTF-8.
func Decode(raw []byte) []byte {
	text, _, _ := transform.Bytes(unicode.BOMOverride(transform.Nop), raw) // It replaces what it cannot decode.
	return text
}
