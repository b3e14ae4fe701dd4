package node

import (
	"errors"
	"fmt"
	"io/fs"
	"os"

	"github.com/metaetcd/metaetcd/cmd/metaetcd/internal/servicefile"
)

// An order is the file that `node force` or `node init` leaves for the node. It
// names the data that the operator meant, so it never applies to any other.

func (has data) identity() string { return fmt.Sprintf("%x %x\n", has.clusterID, has.memberID) }

// order replaces any earlier order, without inheriting its owner and mode: the
// node may have been unable to read that one.
func (d disk) order(has data) error {
	next := d.own(".force.new")
	if err := os.RemoveAll(next); err != nil {
		return err
	}
	if err := servicefile.Write(next, []byte(has.identity()), 0o644); err != nil {
		return err
	}
	return os.Rename(next, d.own(".force"))
}

// ordered returns the identity in the order, or "" if there is none.
func (d disk) ordered() (string, error) {
	text, err := os.ReadFile(d.own(".force"))
	if errors.Is(err, fs.ErrNotExist) {
		return "", nil
	}
	return string(text), err
}

// dropOrder removes the order for good: one that returned after a power failure
// could force a cluster that has grown since.
func (d disk) dropOrder() error { return removeDurably(d.own(".force")) }
