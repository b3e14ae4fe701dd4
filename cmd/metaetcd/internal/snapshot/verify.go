package snapshot

import (
	"bufio"
	"bytes"
	"cmp"
	"context"
	"crypto/sha256"
	"fmt"
	"io"
	"os"
	"runtime/debug"

	bolt "go.etcd.io/bbolt"
	"go.etcd.io/etcd/api/v3/mvccpb"
	etcdutl "go.etcd.io/etcd/etcdutl/v3/snapshot"
	"go.etcd.io/etcd/server/v3/storage/mvcc"
	"go.etcd.io/etcd/server/v3/storage/schema"
	"go.uber.org/zap"
	"google.golang.org/protobuf/proto"

	"github.com/metaetcd/metaetcd/cmd/metaetcd/internal/cli"
)

// sector divides the size of every database, so the size of a file shows
// whether it ends with a checksum.
const sector = 512

// Verify checks that path is a complete snapshot, taken by etcd or metaetcd, and
// returns what etcdutl reports of it. It unpacks a packed one to a temporary file.
func Verify(ctx context.Context, path string) (status etcdutl.Status, err error) {
	err = withDatabase(ctx, path, RestoreOptions{}, func(database string, _ []byte) error {
		if err := verifyDatabase(ctx, database, path); err != nil {
			return err
		}
		if status, err = etcdutl.NewV3(zap.NewNop()).Status(database); err != nil {
			return fmt.Errorf("%s is damaged: %w", path, err)
		}
		return nil
	})
	return status, err
}

// withDatabase checks a snapshot's checksum, and passes it to use with the path of
// the database, which is only for reading. The path leads to a temporary copy if the
// file cannot be mapped, or may belong to a running server, which locks and changes
// it.
func withDatabase(ctx context.Context, path string, opts RestoreOptions, use func(database string, sha []byte) error) error {
	database := path
	var sha []byte
	err := readFile(ctx, path, func(c unpacked) (err error) {
		progress := cli.NewByteProgress(opts.Out, "checksummed", c.size)
		defer progress.Done()
		c.Reader = bufio.NewReaderSize(io.TeeReader(c.Reader, progress), headBytes)
		if !c.packed && c.size >= 0 && !opts.SkipHashCheck {
			sha, err = c.copyTo(io.Discard, path, false)
			return err
		}
		temp, err := os.CreateTemp(opts.TempDir, "metaetcd-verify-")
		if err != nil {
			return err
		}
		database = temp.Name()
		sha, err = c.copyToFile(temp, path, opts.SkipHashCheck)
		return cmp.Or(err, temp.Close())
	})
	if database != path {
		defer func() { _ = os.Remove(database) }()
	}
	if err != nil {
		return err
	}
	return use(database, sha)
}

// readFile passes the contents of the file at path to read. Reading them fails once
// ctx ends, so that an interrupted command gets to remove its copy.
func readFile(ctx context.Context, path string, read func(unpacked) error) error {
	f, err := os.Open(path)
	if err != nil {
		return err
	}
	defer func() { _ = f.Close() }()
	defer context.AfterFunc(ctx, func() { _ = f.Close() })()
	c, err := unpack(f)
	if err == nil {
		err = read(c)
	}
	return cmp.Or(ctx.Err(), err)
}

// copyToFile is copyTo for a temporary file, whose disk it does not fill.
func (c unpacked) copyToFile(temp *os.File, path string, skipHashCheck bool) (sha []byte, err error) {
	w, err := c.bounded(temp)
	if err != nil {
		return nil, fmt.Errorf("copying %s: %w", path, err)
	}
	return c.copyTo(w, path, skipHashCheck)
}

// copyTo copies the database to w, and returns its SHA-256. Unless skipHashCheck is
// set, the file must end with that checksum. Errors call the file path.
func (c unpacked) copyTo(w io.Writer, path string, skipHashCheck bool) (sha []byte, err error) {
	summed := func(size int64) bool { return size > sha256.Size && size%sector == sha256.Size }
	if err := c.checkFormat(path, skipHashCheck || summed(c.size)); err != nil {
		return nil, err
	}
	noChecksum := fmt.Errorf("%s is not a complete snapshot: it has no checksum at its end; take one with "+
		"`etcdctl snapshot save` or `metaetcd snapshot save`, or import a data directory's snap/db with --skip-hash-check", path)
	if c.size >= 0 && !summed(c.size) && !skipHashCheck {
		return nil, noChecksum
	}
	// Only whole sectors are copied until the end shows what the rest is.
	sum := sha256.New()
	sectors := &sectorWriter{to: io.MultiWriter(w, sum)}
	size, err := io.CopyBuffer(sectors, struct{ io.Reader }{c}, make([]byte, 1<<20))
	switch {
	case sectors.err != nil:
		return nil, fmt.Errorf("copying %s: %w", path, err)
	case err != nil:
		return nil, fmt.Errorf("%s is damaged or cut short: %w", path, err)
	case skipHashCheck && !summed(size):
		_, err = sectors.to.Write(sectors.rest)
	case skipHashCheck:
	case !summed(size):
		err = noChecksum
	case !bytes.Equal(sum.Sum(nil), sectors.rest):
		err = fmt.Errorf("%s is damaged: checksum mismatch; copy it again, or take a new snapshot", path)
	}
	return sum.Sum(nil), err
}

// sectorWriter passes whole sectors on, and keeps the rest.
type sectorWriter struct {
	to   io.Writer
	rest []byte
	err  error
}

func (s *sectorWriter) Write(b []byte) (int, error) {
	s.rest = append(s.rest, b...)
	whole := len(s.rest) / sector * sector
	if _, s.err = s.to.Write(s.rest[:whole]); s.err != nil {
		return 0, s.err
	}
	s.rest = append(s.rest[:0], s.rest[whole:]...)
	return len(b), nil
}

// verifyDatabase reads the whole database at path, because etcd's packages end
// the process when they meet damage. Errors call the file name.
func verifyDatabase(ctx context.Context, path, name string) error {
	return viewDatabase(path, name, func(tx *bolt.Tx) error {
		return verifyBuckets(ctx, tx, name, func([]byte, *mvccpb.KeyValue) error { return nil })
	})
}

// viewDatabase passes an etcd's database to view. Errors call the file name.
func viewDatabase(path, name string, view func(*bolt.Tx) error) (err error) {
	defer recoverDamage(name, &err)
	defer debug.SetPanicOnFault(debug.SetPanicOnFault(true)) // a damaged page can point outside the mapping
	info, err := os.Stat(path)
	if err != nil {
		return err
	}
	if info.Size() == 0 {
		return fmt.Errorf("%s is not a snapshot of an etcd: it is empty", name)
	}
	db, err := bolt.Open(path, 0o400, &bolt.Options{ReadOnly: true})
	if err != nil {
		return fmt.Errorf("%s is not a snapshot of an etcd: %w", name, err)
	}
	defer func() { _ = db.Close() }()
	return db.View(func(tx *bolt.Tx) error {
		if tx.Size() > info.Size() {
			return fmt.Errorf("%s is damaged: it has only %d of %d bytes; copy it again", name, info.Size(), tx.Size())
		}
		if tx.Bucket(schema.Key.Name()) == nil || tx.Bucket(schema.Meta.Name()) == nil {
			return fmt.Errorf("%s is not a snapshot of an etcd: it is a database without keys", name)
		}
		return view(tx)
	})
}

// verifyBuckets reads all records, and passes each revision of a key to visit, in their
// order. visit may retain kv. Errors call the file name.
func verifyBuckets(ctx context.Context, tx *bolt.Tx, name string, visit func(revision []byte, kv *mvccpb.KeyValue) error) error {
	return tx.ForEach(func(bucket []byte, b *bolt.Bucket) error {
		var previous []byte
		return b.ForEach(func(key, value []byte) error {
			if bytes.Compare(previous, key) >= 0 {
				return fmt.Errorf("%s is damaged: its records are out of order", name)
			}
			previous = key
			if !bytes.Equal(bucket, schema.Key.Name()) {
				return nil
			}
			revision := mvcc.BytesToRev(key)
			kv := &mvccpb.KeyValue{}
			if err := proto.Unmarshal(value, kv); err != nil {
				return fmt.Errorf("%s is damaged: revision %d: %w", name, revision.Main, err)
			}
			return cmp.Or(visit(key, kv), ctx.Err())
		})
	})
}

// recoverDamage turns a panic, which is how bbolt and etcd report a damaged
// database, into an error. The caller must defer it.
func recoverDamage(name string, err *error) {
	if cause := recover(); cause != nil {
		*err = fmt.Errorf("%s is damaged: %.200q", name, fmt.Sprint(cause))
	}
}
