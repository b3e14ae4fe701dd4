package node

import (
	"errors"
	"fmt"
	"io/fs"
	"os"

	"github.com/metaetcd/metaetcd/cmd/metaetcd/internal/durable"
	"github.com/metaetcd/metaetcd/cmd/metaetcd/internal/servicefile"
)

// An order is the file that `node force` or `node init` leaves for the node. It
// names the data that the operator meant, so it never applies to any other.

func (d data) identity() string { return fmt.Sprintf("%x %x\n", d.clusterID, d.memberID) }

// order replaces any earlier order, without inheriting its owner and mode: the
// node may have been unable to read that one.
func (d disk) order(has data) error {
	return durable.Replace(d.own(".force"), func(f *os.File) error {
		_, err := f.WriteString(has.identity())
		return errors.Join(err, f.Chmod(0o644), servicefile.InheritOwner(f.Name()))
	})
}

// ordered returns the identity in the order, or "" if there is none.
func (d disk) ordered() (string, error) {
	text, err := os.ReadFile(d.own(".force"))
	if errors.Is(err, fs.ErrNotExist) {
		return "", nil
	}
	return string(text), err
}

// dropOrder removes the order durably. An order that reappeared after a power failure
// could force a cluster that has grown since.
func (d disk) dropOrder() error { return durable.Remove(d.own(".force")) }
