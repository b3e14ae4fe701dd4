package datadir

import (
	"errors"
	"fmt"
	"io/fs"
	"os"

	"github.com/metaetcd/metaetcd/cmd/metaetcd/internal/command/node/rules"
	"github.com/metaetcd/metaetcd/cmd/metaetcd/internal/durable"
	"github.com/metaetcd/metaetcd/cmd/metaetcd/internal/servicefile"
)

// An order is the file that `node force` or `node init` leaves for the node. It
// names the data that the operator meant, so it never applies to any other.

// Identity returns the words with which an order names the data.
func Identity(has rules.Data) string { return fmt.Sprintf("%x %x\n", has.ClusterID, has.MemberID) }

// Order replaces any earlier order, without inheriting its owner and mode: the
// node may have been unable to read that one.
func (d Disk) Order(has rules.Data) error {
	return durable.Replace(d.OwnFile(".force"), func(f *os.File) error {
		_, err := f.WriteString(Identity(has))
		return errors.Join(err, f.Chmod(0o644), servicefile.InheritOwner(f.Name()))
	})
}

// Ordered returns the identity in the order, or "" if there is none.
func (d Disk) Ordered() (string, error) {
	text, err := os.ReadFile(d.OwnFile(".force"))
	if errors.Is(err, fs.ErrNotExist) {
		return "", nil
	}
	return string(text), err
}

// DropOrder removes the order durably. An order that reappeared after a power failure
// could force a cluster that has grown since.
func (d Disk) DropOrder() error { return durable.Remove(d.OwnFile(".force")) }
