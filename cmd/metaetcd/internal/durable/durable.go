// Package durable changes files and directories so that a power failure cannot undo a
// change that has returned, or leave a part of a file under its final name.
//
// Syncing a file does not persist its name, so the package also syncs the file's
// directory.
package durable

import (
	"errors"
	"io/fs"
	"os"
	"path/filepath"
	"runtime"
	"syscall"
)

// TempPattern matches the temporary files of Replace. A crash can leave one behind.
const TempPattern = ".metaetcd-*.part"

// Replace creates or replaces the file at path atomically. fill writes the new file, which
// has mode 0600 unless fill changes that.
func Replace(path string, fill func(*os.File) error) error {
	f, err := os.CreateTemp(filepath.Dir(path), TempPattern)
	if err != nil {
		return err
	}
	if err := fill(f); err != nil {
		return errors.Join(err, f.Close(), os.Remove(f.Name()))
	}
	return Commit(f, path)
}

// Commit closes a temporary file, and makes it the file at path. If that fails, it
// removes the temporary file.
func Commit(f *os.File, path string) error {
	err := errors.Join(f.Sync(), f.Close())
	if err == nil {
		err = Rename(f.Name(), path)
	}
	if err != nil {
		_ = os.Remove(f.Name())
	}
	return err
}

// Rename is os.Rename for something whose content is durable already.
func Rename(from, to string) error {
	if err := os.Rename(from, to); err != nil {
		return err
	}
	return SyncDir(filepath.Dir(to))
}

// Remove removes a file, if it exists.
func Remove(path string) error {
	if err := os.Remove(path); errors.Is(err, fs.ErrNotExist) {
		return nil
	} else if err != nil {
		return err
	}
	return SyncDir(filepath.Dir(path))
}

// MkdirAll creates a directory and its missing parents, with mode 0700.
func MkdirAll(dir string) error {
	return MkdirAllFunc(dir, func(string) error { return nil })
}

// MkdirAllFunc is MkdirAll, but passes each new directory to setUp before it syncs it.
func MkdirAllFunc(dir string, setUp func(dir string) error) error {
	dir = filepath.Clean(dir)
	parent := filepath.Dir(dir)
	if _, err := os.Stat(dir); !errors.Is(err, fs.ErrNotExist) || dir == parent {
		return err
	}
	if err := MkdirAllFunc(parent, setUp); err != nil {
		return err
	}
	if err := os.Mkdir(dir, 0o700); err != nil && !errors.Is(err, fs.ErrExist) {
		return err
	}
	return errors.Join(setUp(dir), SyncDir(dir), SyncDir(parent))
}

// SyncDir persists the names in a directory. It does nothing where that is impossible: on
// Windows, on some network file systems, and if the caller may write there, but not read.
func SyncDir(dir string) error {
	if runtime.GOOS == "windows" {
		return nil
	}
	f, err := os.Open(dir)
	if err == nil {
		err = errors.Join(f.Sync(), f.Close())
	}
	if errors.Is(err, fs.ErrPermission) || errors.Is(err, syscall.EINVAL) || errors.Is(err, errors.ErrUnsupported) {
		return nil
	}
	return err
}
