// Package configfile reads the configuration file of metaetcd.Connect and of
// the metaetcd command, and connects to the clusters that it names.
//
// Any part of the file may be a piece of a password. For example, the password "a,b"
// in {user: root:a,b} is not quoted, so YAML parses b as another key. Errors
// therefore give the position and the expected form, and never quote an unknown key
// or a rejected value.
package configfile

import (
	"fmt"
	"io"
	"maps"
	"os"
	"path/filepath"
	"strings"
)

// File is the content of a configuration file. The zero value is an empty file.
type File struct {
	Credentials // defaults for all clusters
	Coordinator Cluster
	Members     []Member
	Placement   []Rule

	// Spares are clusters that `metaetcd node` runs, but that are not members yet.
	Spares []Member
	// EtcdFlags are for all etcd servers that `metaetcd node` runs. Only etcd knows
	// their names and types.
	EtcdFlags []Flag
	// EtcdServesHTTP is `etcd-grpc-only: false`, which keeps HTTP on their TLS client ports.
	EtcdServesHTTP bool

	// Serve holds flags of `metaetcd serve`. Only the command knows their names
	// and types, so Read checks no more than their shape.
	Serve []Flag

	settings map[string]string // valid values, by name
	path     string
	dir      string // at which relative paths start; empty for the working directory
}

// Cluster says how to connect to an etcd cluster.
type Cluster struct {
	Endpoints   []string
	Credentials // override the defaults

	EtcdFlags []Flag // override the File's flags
}

// Member is a member's name and cluster.
type Member struct {
	Name string
	Cluster
}

// Flag is an entry of the serve section, or of etcd-flags.
type Flag struct {
	Name   string
	Values []string // at most one, unless List is set
	List   bool
	Position
}

// Position is a place in the file. Column is 0 if only the line is known.
type Position struct{ Line, Column int }

// Errorf returns an error that begins with the position.
func (p Position) Errorf(format string, args ...any) error {
	if p.Column == 0 {
		return fmt.Errorf("line %d: %w", p.Line, fmt.Errorf(format, args...))
	}
	return fmt.Errorf("line %d, column %d: %w", p.Line, p.Column, fmt.Errorf(format, args...))
}

// Read parses a configuration file. It rejects every key of the wrong name or
// shape, with its line. It does not require the file to be complete, because
// flags may add to it; see [File.Check].
func Read(path string) (*File, error) {
	path = ExpandHome(path)
	opened, err := os.Open(path)
	if err != nil {
		return nil, err
	}
	defer func() { _ = opened.Close() }()
	text, err := io.ReadAll(io.LimitReader(opened, maxFileBytes+1))
	if err != nil {
		return nil, err
	}
	f := &File{path: path}
	if info, err := opened.Stat(); err == nil && info.Mode().IsRegular() { // a pipe has no directory
		f.dir = filepath.Dir(path)
	}
	if err := f.parse(text); err != nil {
		return nil, f.named(err)
	}
	return f, nil
}

// Parse is Read for the content of a file. Its relative paths start at the
// working directory.
func Parse(text []byte) (*File, error) {
	f := &File{}
	if err := f.parse(text); err != nil {
		return nil, err
	}
	return f, nil
}

// named adds the file's path, if it has one, to an error.
func (f *File) named(err error) error {
	if f.path == "" {
		return err
	}
	return fmt.Errorf("%s: %w", f.path, err)
}

// Clone returns a copy whose fields and settings can be set without affecting f.
func (f *File) Clone() *File {
	clone := *f
	clone.settings = maps.Clone(f.settings)
	return &clone
}

// Names returns the names of the members.
func (f *File) Names() []string {
	var names []string
	for _, m := range f.Members {
		names = append(names, m.Name)
	}
	return names
}

// ServeValues returns the values that the serve section gives a flag.
func (f *File) ServeValues(name string) []string {
	for _, flag := range f.Serve {
		if flag.Name == name {
			return SplitList(flag.Values...)
		}
	}
	return nil
}

// Path resolves a path that the file contains. A relative path starts at the
// file's directory.
func (f *File) Path(path string) string {
	path = ExpandHome(path)
	if path == "" || filepath.IsAbs(path) {
		return path
	}
	return filepath.Join(f.dir, path)
}

// ExpandHome replaces a leading ~ with the home directory. Shells do not do
// that in --flag=~/path.
func ExpandHome(path string) string {
	if path != "~" && !strings.HasPrefix(path, "~/") {
		return path
	}
	home, err := os.UserHomeDir()
	if err != nil {
		return path // opening it fails, and names it
	}
	return filepath.Join(home, path[1:])
}
