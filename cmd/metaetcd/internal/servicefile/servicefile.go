// Package servicefile writes files that a service must be able to use, although
// root may run the command that writes them, with any umask.
//
// A file that is replaced keeps its owner and mode. A new file or directory
// belongs to the owner of the directory that holds it.
package servicefile

import (
	"errors"
	"io/fs"
	"os"
	"path/filepath"
	"syscall"

	"github.com/metaetcd/metaetcd/cmd/metaetcd/internal/durable"
)

// Write replaces a file atomically and durably, or creates it with mode, and any
// missing directories.
func Write(path string, text []byte, mode fs.FileMode) error {
	if err := MkdirAll(filepath.Dir(path)); err != nil {
		return err
	}
	return write(path, text, mode, InheritOwner)
}

// WritePrivate is Write for a file that the service must not get, such as a
// CA's key. What it creates belongs to the caller.
func WritePrivate(path string, text []byte, mode fs.FileMode) error {
	if err := durable.MkdirAll(filepath.Dir(path)); err != nil {
		return err
	}
	return write(path, text, mode, func(string) error { return nil })
}

func write(path string, text []byte, mode fs.FileMode, ownNew func(path string) error) error {
	return durable.Replace(path, func(f *os.File) error {
		_, err := f.Write(text)
		if old, missing := os.Stat(path); missing == nil {
			return errors.Join(err, f.Chmod(old.Mode()), copyOwner(f.Name(), old))
		}
		return errors.Join(err, f.Chmod(mode), ownNew(f.Name()))
	})
}

// MkdirAll creates a directory and its missing parents, with mode 0700.
func MkdirAll(dir string) error { return durable.MkdirAllFunc(dir, InheritOwner) }

// InheritOwner gives a file to the owner of its directory. It does nothing where
// root cannot change owners, as in a container without CAP_CHOWN or on NFS.
func InheritOwner(path string) error {
	dir, err := os.Stat(filepath.Dir(path))
	if err != nil {
		return err
	}
	err = copyOwner(path, dir)
	isUnmapped := errors.Is(err, syscall.EINVAL) // the owner has no ID in this user namespace
	if isUnmapped || errors.Is(err, fs.ErrPermission) || errors.Is(err, errors.ErrUnsupported) {
		return nil
	}
	return err
}
