package configfile

import (
	"bytes"
	"errors"
	"fmt"
	"io"
	"maps"
	"regexp"
	"slices"
	"sort"
	"strings"

	"go.yaml.in/yaml/v3"
)

// This file walks yaml.Node, because yaml's own decoder repeats keys and values
// in its errors.

// document returns the only document of text, or nil if there is none.
func document(text []byte) (*yaml.Node, error) {
	text = withPlainSpaces(text)
	all, err := documents(text)
	switch {
	case err != nil:
		return nil, syntaxError(err, text)
	case len(all) == 0:
		return nil, nil
	case len(all) > 1:
		return nil, at(all[1]).Errorf("a second document begins, but the file may have only one")
	}
	return all[0].Content[0], nil
}

// documents returns the documents of text that are not empty.
func documents(text []byte) (all []*yaml.Node, err error) {
	for dec := yaml.NewDecoder(bytes.NewReader(text)); ; {
		var doc yaml.Node
		switch err := dec.Decode(&doc); {
		case errors.Is(err, io.EOF):
			return all, nil
		case err != nil:
			return nil, err
		case !isNull(doc.Content[0]):
			all = append(all, &doc)
		}
	}
}

var errorPrefix = regexp.MustCompile(`^yaml: (line \d+: )?`)

// syntaxError rewords an error of yaml's parser. Its line is missing, or is
// where the enclosing block begins, and the error about an unknown anchor quotes
// the input.
func syntaxError(err error, text []byte) error {
	message := errorPrefix.ReplaceAllString(err.Error(), "")
	if strings.Contains(message, "unknown anchor") {
		message = "an alias has no anchor; put a value that begins with * in quotes"
	} else if strings.Contains(message, "cannot start any token") {
		message += "; indent with spaces, and put a value that begins with a symbol in quotes"
	}
	lines := bytes.SplitAfter(text, []byte("\n"))
	first := sort.Search(len(lines), func(i int) bool {
		_, early := documents(bytes.Join(lines[:i+1], nil))
		return early != nil && early.Error() == err.Error()
	})
	return fmt.Errorf("not valid YAML: line %d: %s", first+1, message)
}

func at(n *yaml.Node) Position { return Position{n.Line, n.Column} }

func isNull(n *yaml.Node) bool { return n.Kind == yaml.ScalarNode && n.ShortTag() == "!!null" }

func resolve(n *yaml.Node) *yaml.Node {
	if n.Kind == yaml.AliasNode {
		return n.Alias
	}
	return n
}

// entry is a key and its value. name says where the value is, in errors; it
// must not come from the input.
type entry struct {
	name       string
	key, value *yaml.Node
}

func (e entry) errorf(format string, args ...any) error {
	return at(e.key).Errorf("%s: %w", e.name, fmt.Errorf(format, args...))
}

func (e entry) wrongShape(want string) error {
	got := "a single value"
	switch {
	case isNull(e.value):
		got = "nothing"
	case e.value.Kind == yaml.MappingNode:
		got = "keys with values"
	case e.value.Kind == yaml.SequenceNode:
		got = "a list"
	}
	return e.errorf("want %s, but found %s", want, got)
}

// entries returns the entries of a mapping, including those that it merges with
// <<. They inherit the name of e. parents are the mappings that merge this one.
func (e entry) entries(parents ...*yaml.Node) ([]entry, error) {
	if e.value.Kind != yaml.MappingNode {
		return nil, e.wrongShape("lines of `key: value`")
	}
	if slices.Contains(parents, e.value) {
		return nil, e.errorf("an anchor merges itself")
	}
	var own, sources []entry
	lines := map[string]int{}
	for pair := range slices.Chunk(e.value.Content, 2) {
		one := entry{e.name, resolve(pair[0]), resolve(pair[1])}
		if line, ok := lines[one.key.Value]; ok {
			return nil, one.errorf("line %d has this key already", line)
		}
		lines[one.key.Value] = one.key.Line
		switch {
		case one.key.ShortTag() != "!!merge":
			own = append(own, one)
		case one.value.Kind == yaml.SequenceNode:
			sources = one.items()
		default:
			sources = []entry{one}
		}
	}
	for _, source := range sources {
		merged, err := source.entries(append(parents, e.value)...)
		if err != nil {
			return nil, err
		}
		for _, one := range merged {
			if _, ok := lines[one.key.Value]; !ok {
				lines[one.key.Value], own = one.key.Line, append(own, one)
			}
		}
	}
	return own, nil
}

// items returns the items of a sequence. They inherit the name of e.
func (e entry) items() []entry {
	all := make([]entry, len(e.value.Content))
	for i, item := range e.value.Content {
		all[i] = entry{e.name, item, resolve(item)}
	}
	return all
}

// fields holds the decoder for each key of a mapping.
type fields map[string]func(entry) error

// decode decodes a mapping, and rejects unknown keys.
func (e entry) decode(known fields) error {
	all, err := e.entries()
	if err != nil {
		return err
	}
	for _, one := range all {
		decode, ok := known[one.key.Value]
		if !ok {
			return one.errorf("unknown key; %s", Suggest(one.key.Value, slices.Sorted(maps.Keys(known))))
		}
		one.name = one.key.Value
		if err := decode(one); err != nil {
			return err
		}
	}
	return nil
}

// Suggest says which of the known names the user may have meant, without
// repeating the unknown one.
func Suggest(unknown string, known []string) string {
	plain := strings.NewReplacer("-", "", "_", "")
	typed := plain.Replace(strings.ToLower(unknown))
	similar := slices.DeleteFunc(slices.Clone(known), func(name string) bool {
		name = plain.Replace(name)
		return len(typed) < 3 || !strings.Contains(name, typed) && !strings.Contains(typed, name)
	})
	if len(similar) > 0 {
		return "did you mean " + strings.Join(similar, " or ") + "?"
	}
	return "want one of " + strings.Join(known, ", ")
}

// text returns a single value.
func (e entry) text() (string, error) {
	if e.value.Kind != yaml.ScalarNode || isNull(e.value) {
		return "", e.wrongShape("a single value")
	}
	var text string
	if !strings.HasPrefix(e.value.ShortTag(), "!!") || e.value.Decode(&text) != nil {
		return "", e.errorf("unknown tag; put a value that begins with ! in quotes")
	}
	return text, nil
}

// texts returns a single value, or the values of a list.
func (e entry) texts() ([]string, error) {
	items := []entry{e}
	if e.value.Kind == yaml.SequenceNode {
		items = e.items()
	} else if e.value.Kind == yaml.MappingNode || isNull(e.value) {
		return nil, e.wrongShape("a value or a list of values")
	}
	all := make([]string, len(items))
	for i, item := range items {
		var err error
		if all[i], err = item.text(); err != nil {
			return nil, err
		}
	}
	return all, nil
}

// textTo returns a decoder that stores a single value.
func textTo(to *string) func(entry) error {
	return func(e entry) (err error) {
		*to, err = e.text()
		return err
	}
}

// optional makes a decoder treat a key without a value as absent.
func optional(decode func(entry) error) func(entry) error {
	return func(e entry) error {
		if isNull(e.value) {
			return nil
		}
		return decode(e)
	}
}

// each returns a decoder for a list.
func each(decode func(entry) error) func(entry) error {
	return optional(func(e entry) error {
		if e.value.Kind != yaml.SequenceNode {
			return e.wrongShape("a list, with a - before each item")
		}
		for _, item := range e.items() {
			if err := decode(item); err != nil {
				return err
			}
		}
		return nil
	})
}
