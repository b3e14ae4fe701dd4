package snapshot

import (
	"encoding/binary"

	bolt "go.etcd.io/bbolt"
	"go.etcd.io/etcd/server/v3/storage/schema"
)

// originKey is a key of etcd's meta bucket, where etcd ignores what it does not
// know. Its value is the ID of the saved meta cluster and the snapshot's
// revision, 8 bytes each, big-endian.
//
// An etcd that is restored from the snapshot passes the key on to its own
// snapshots. Once that etcd has been written to, the revision no longer matches.
const originKey = "metaetcdOrigin"

// origin records which meta cluster was saved.
func (w *writer) origin(metaCluster uint64, revision int64) error {
	value := binary.BigEndian.AppendUint64(binary.BigEndian.AppendUint64(nil, metaCluster), uint64(revision))
	return w.put(schema.Meta.Name(), []byte(originKey), value)
}

// readOrigin returns the ID of the meta cluster whose state at revision the
// database holds, or 0 if it records none.
func readOrigin(tx *bolt.Tx, revision int64) uint64 {
	value := tx.Bucket(schema.Meta.Name()).Get([]byte(originKey))
	if len(value) != 16 || binary.BigEndian.Uint64(value[8:]) != uint64(revision) {
		return 0
	}
	return binary.BigEndian.Uint64(value)
}
