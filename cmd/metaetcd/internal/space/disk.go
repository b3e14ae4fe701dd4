package space

import (
	"cmp"
	"fmt"
	"os"

	"github.com/dustin/go-humanize"
)

// Require fails if a directory has less free space than bytes. An empty dir means the
// system's temporary directory.
func Require(dir string, bytes int64) error {
	dir = cmp.Or(dir, os.TempDir())
	f, err := os.CreateTemp(dir, "metaetcd-space-*")
	if err != nil {
		return err
	}
	free := OnDisk(f)
	_ = f.Close()
	_ = os.Remove(f.Name())
	if needed := uint64(max(bytes, 0)); free < needed {
		return fmt.Errorf("%s has %s free, and needs room for %s: free some space, or choose another directory",
			dir, humanize.Bytes(free), humanize.Bytes(needed))
	}
	return nil
}
