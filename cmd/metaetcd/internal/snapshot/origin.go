package snapshot

import (
	"bytes"
	"encoding/binary"

	"go.etcd.io/etcd/server/v3/storage/backend"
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
func readOrigin(be backend.Backend, revision int64) uint64 {
	tx := be.ReadTx()
	tx.RLock()
	defer tx.RUnlock()
	_, values := tx.UnsafeRange(schema.Meta, []byte(originKey), nil, 0)
	if len(values) != 1 || len(values[0]) != 16 ||
		!bytes.Equal(values[0][8:], binary.BigEndian.AppendUint64(nil, uint64(revision))) {
		return 0
	}
	return binary.BigEndian.Uint64(values[0])
}
