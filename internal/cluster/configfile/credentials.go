package configfile

import (
	"bytes"
	"cmp"
	"crypto/tls"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"unicode/utf8"

	"github.com/metaetcd/metaetcd/internal/textfile"
)

// Credentials authenticate a client and a cluster to each other.
type Credentials struct {
	CACert, Cert, Key string      // paths
	TLS               *tls.Config // from a program, instead of those three

	User         string // NAME:PASSWORD, or NAME with a PasswordFile
	PasswordFile string
}

// Or fills the empty fields of c from defaults. It treats the certificate and
// its key as a pair, and never gives one user the password of another.
func (c Credentials) Or(defaults Credentials) Credentials {
	if !c.hasTLS() {
		c.TLS = defaults.TLS
	}
	if c.TLS == nil {
		c.CACert = cmp.Or(c.CACert, defaults.CACert)
		if c.Cert == "" && c.Key == "" {
			c.Cert, c.Key = defaults.Cert, defaults.Key
		}
	}
	switch {
	case c.User == "" && c.PasswordFile == "":
		c.User, c.PasswordFile = defaults.User, defaults.PasswordFile
	case c.User == "":
		c.User = defaults.userName()
	}
	return c
}

// HasFiles reports whether c names a certificate or a key.
func (c Credentials) HasFiles() bool { return c.CACert != "" || c.Cert != "" || c.Key != "" }

func (c Credentials) hasTLS() bool { return c.TLS != nil || c.HasFiles() }

func (c Credentials) userName() string {
	name, _, _ := strings.Cut(c.User, ":")
	return name
}

var (
	errUserForm     = errors.New("the user is not given as NAME:PASSWORD, or as NAME with a password-file")
	errTwoPasswords = errors.New("the user has a password and a password-file: give only one")
)

// checkUser rejects a user and a password that nothing could complete. A name alone
// passes, because a flag or a program may add the password.
func (c Credentials) checkUser() error {
	name, password, hasPassword := strings.Cut(c.User, ":")
	switch {
	case !utf8.ValidString(c.User): // gRPC could not encode the login
		return errors.New("the user or the password is not UTF-8")
	case hasPassword && (name == "" || password == ""):
		return errUserForm
	case hasPassword && c.PasswordFile != "":
		return errTwoPasswords
	}
	return nil
}

// loadPassword returns the user's password, which is empty if there is no user.
func (c Credentials) loadPassword() (string, error) {
	if err := c.checkUser(); err != nil {
		return "", err
	}
	name, password, _ := strings.Cut(c.User, ":")
	switch {
	case c.PasswordFile != "" && name == "":
		return "", errors.New("a password-file needs a user")
	case c.PasswordFile != "":
		return readPassword(c.PasswordFile)
	case name != "" && password == "":
		return "", errUserForm
	}
	return password, nil
}

// readPassword returns the only line of a file. Its errors omit the path, in
// whose place a user may have put the password.
func readPassword(path string) (string, error) {
	// A pipe could be read only once, and might then block each login.
	if info, err := os.Stat(path); err == nil && !info.Mode().IsRegular() {
		return "", errors.New("the password-file is not a regular file")
	}
	text, err := os.ReadFile(path)
	if err != nil {
		return "", fmt.Errorf("the password-file cannot be read: %w; in a configuration file, "+
			"a relative path starts at that file's directory", errors.Unwrap(err))
	}
	text = textfile.Decode(text)
	if !utf8.Valid(text) || bytes.ContainsRune(text, 0) {
		return "", errors.New("the password-file is neither UTF-8, nor UTF-16 with a byte order mark: save it as UTF-8")
	}
	password := strings.TrimRight(string(text), "\r\n")
	if password == "" || strings.Contains(password, "\n") {
		return "", errors.New("the password-file must hold one line: the password")
	}
	return password, nil
}

// MakePathsAbsolute makes the credentials of the coordinator and the members
// independent of the working directory, which a program may change.
func (f *File) MakePathsAbsolute() error {
	paths := append(f.paths(), f.Coordinator.paths()...)
	for i := range f.Members {
		paths = append(paths, f.Members[i].paths()...)
	}
	for _, path := range paths {
		if *path == "" || filepath.IsAbs(*path) {
			continue
		}
		dir, err := os.Getwd()
		if err == nil {
			dir, err = filepath.EvalSymlinks(dir) // otherwise ".." would change its meaning
		}
		if err != nil {
			return err
		}
		*path = filepath.Join(dir, *path)
	}
	return nil
}

func (c *Credentials) paths() []*string {
	return []*string{&c.CACert, &c.Cert, &c.Key, &c.PasswordFile}
}
