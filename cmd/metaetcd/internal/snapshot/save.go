package snapshot

import (
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"path/filepath"

	"github.com/dustin/go-humanize"
)

// Save writes r to path as a snapshot, and tells out. Temporary files go in the
// same directory.
func (r *Restored) Save(ctx context.Context, path string, out io.Writer) (err error) {
	c := contents{metaCluster: r.MetaCluster, pairs: Pairs(ctx, r, 0)}
	if r.Auth.Enabled || len(r.Auth.Users)+len(r.Auth.Roles) > 0 {
		c.auth = &r.Auth
	}
	if c.revision, err = CurrentRevision(ctx, r); err != nil {
		return err
	}
	if c.leases, err = Leases(ctx, r, nil); err != nil {
		return err
	}
	snap, err := build(ctx, c, r, filepath.Dir(path))
	if err != nil {
		return err
	}
	return snap.Finish(path, out)
}

// Finish saves s at path, tells out, and closes s.
func (s *Snapshot) Finish(path string, out io.Writer) error {
	if err := errors.Join(s.saveAs(path), s.Close()); err != nil {
		return err
	}
	fmt.Fprintf(out, "Snapshot saved at %s: %d keys at revision %d, %s\n",
		path, s.Keys, s.Revision, humanize.Bytes(uint64(s.Size())))
	return nil
}

// saveAs writes the snapshot to path atomically, even if another process saves
// to the same path.
func (s *Snapshot) saveAs(path string) error {
	f, err := os.CreateTemp(filepath.Dir(path), filepath.Base(path)+".*.part")
	if err != nil {
		return err
	}
	_, err = s.WriteTo(f)
	if err = errors.Join(err, f.Sync(), f.Close()); err == nil {
		err = os.Rename(f.Name(), path)
	}
	if err != nil {
		_ = os.Remove(f.Name())
	}
	return err
}
