package node

import (
	"fmt"
	"os"
)

// An order is the file that `node force` or `node init` leaves for the node. It
// names the data that the operator meant, so it never applies to any other.

func (has data) identity() string { return fmt.Sprintf("%x %x\n", has.clusterID, has.memberID) }

func (d disk) order(has data) error {
	if err := os.WriteFile(d.own(".force.new"), []byte(has.identity()), 0o644); err != nil {
		return err
	}
	return os.Rename(d.own(".force.new"), d.own(".force"))
}

// ordered returns the identity in the order, or "" if there is none.
func (d disk) ordered() string {
	text, _ := os.ReadFile(d.own(".force"))
	return string(text)
}

// dropOrder removes the order for good: one that returned after a power failure
// could force a cluster that has grown since.
func (d disk) dropOrder() error { return removeDurably(d.own(".force")) }
