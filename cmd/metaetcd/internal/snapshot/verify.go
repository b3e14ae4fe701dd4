package snapshot

import (
	"bytes"
	"crypto/sha256"
	"fmt"
	"io"
	"os"

	bolt "go.etcd.io/bbolt"
	"go.etcd.io/etcd/server/v3/storage/schema"
)

// sector divides the size of every database, so the size of a file shows
// whether it ends with a checksum.
const sector = 512

// Verify checks that path is a complete snapshot, taken by etcd or metaetcd.
func Verify(path string) error {
	_, err := verify(path)
	return err
}

// verify is like Verify, and also returns the checksum.
func verify(path string) (sha []byte, err error) {
	f, err := os.Open(path)
	if err != nil {
		return nil, err
	}
	defer func() { _ = f.Close() }()
	info, err := f.Stat()
	if err != nil {
		return nil, err
	}
	if info.IsDir() {
		return nil, fmt.Errorf("%s is a directory, not a snapshot", path)
	}
	size := info.Size() - sha256.Size
	if size <= 0 || size%sector != 0 {
		return nil, fmt.Errorf("%s is not a complete snapshot: it has no checksum at its end; take one with `etcdctl snapshot save` or `metaetcd snapshot save`", path)
	}
	sum, want := sha256.New(), make([]byte, sha256.Size)
	if _, err := io.Copy(sum, io.NewSectionReader(f, 0, size)); err != nil {
		return nil, err
	}
	if _, err := f.ReadAt(want, size); err != nil {
		return nil, err
	}
	if !bytes.Equal(sum.Sum(nil), want) {
		return nil, fmt.Errorf("%s is damaged: checksum mismatch; copy it again, or take a new snapshot", path)
	}
	return want, verifyDatabase(path)
}

func verifyDatabase(path string) error {
	db, err := bolt.Open(path, 0o400, &bolt.Options{ReadOnly: true})
	if err != nil {
		return fmt.Errorf("%s is not a snapshot of an etcd: %w", path, err)
	}
	defer func() { _ = db.Close() }()
	return db.View(func(tx *bolt.Tx) error {
		if tx.Bucket(schema.Key.Name()) == nil || tx.Bucket(schema.Meta.Name()) == nil {
			return fmt.Errorf("%s is not a snapshot of an etcd: it is a database without keys", path)
		}
		return nil
	})
}
