package datadir

import (
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"runtime/debug"
	"strconv"
	"time"

	"go.etcd.io/bbolt"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/client/pkg/v3/fileutil"
	"go.etcd.io/etcd/server/v3/storage/schema"
	"go.etcd.io/etcd/server/v3/storage/wal"
	"go.etcd.io/etcd/server/v3/storage/wal/walpb"
	"google.golang.org/protobuf/proto"

	"github.com/metaetcd/metaetcd/cmd/metaetcd/internal/command/node/rules"
)

// This file reads etcd's own files.

// lockTimeout is how long another process may hold the lock of a database that is to be read.
const lockTimeout = 2 * time.Second

// ReadStored reads the files of an etcd that is down. If that fails, etcd will too, and
// say why. Its libraries panic or fault on damaged files.
func ReadStored(has rules.Data) (st rules.Stored) {
	defer debug.SetPanicOnFault(debug.SetPanicOnFault(true))
	defer func() { _ = recover() }()
	st.Index = commitIn(has.Log)
	if members, removed, err := membersIn(filepath.Join(MemberDir(has), "snap", "db")); err == nil {
		st.Members, st.Removed = members, removed
	}
	return st
}

// membersIn reads the member list from a database.
func membersIn(path string) (members rules.RaftList, removed []uint64, err error) {
	db, err := bbolt.Open(path, 0o600, &bbolt.Options{ReadOnly: true, Timeout: lockTimeout})
	if err != nil {
		return nil, nil, err
	}
	defer func() { _ = db.Close() }()
	err = db.View(func(tx *bbolt.Tx) error {
		err := tx.Bucket(schema.Members.Name()).ForEach(func(_, text []byte) error {
			var m rules.RaftMember
			err := json.Unmarshal(text, &m)
			members = append(members, m)
			return err
		})
		if err != nil {
			return err
		}
		return tx.Bucket(schema.MembersRemoved.Name()).ForEach(func(key, _ []byte) error {
			id, err := strconv.ParseUint(string(key), 16, 64)
			removed = append(removed, id)
			return err
		})
	})
	return members, removed, err
}

// scanLog passes the records in a file of the log to visit, until that returns false.
// The end of the file is an error too.
func scanLog(path string, visit func(*walpb.Record) bool) error {
	f, err := os.Open(path)
	if err != nil {
		return err
	}
	defer func() { _ = f.Close() }()
	for decoder := wal.NewDecoder(fileutil.NewFileReader(f)); ; {
		var record walpb.Record
		if err := decoder.Decode(&record); err != nil {
			return fmt.Errorf("%s: %w", path, err)
		}
		if record.GetType() == wal.CrcType {
			decoder.UpdateCRC(record.GetCrc())
		} else if !visit(&record) {
			return nil
		}
	}
}

// idsIn reads the IDs that etcd puts at the head of each file of its log.
func idsIn(path string) (clusterID, memberID uint64, err error) {
	var metadata []byte
	err = scanLog(path, func(record *walpb.Record) bool {
		metadata = record.Data
		return record.GetType() != wal.MetadataType
	})
	if err != nil {
		return 0, 0, err
	}
	var ids pb.Metadata
	err = proto.Unmarshal(metadata, &ids)
	return ids.GetClusterID(), ids.GetNodeID(), err
}

// commitIn returns the last committed index in a file of the log. etcd repeats it at
// the head of each file.
func commitIn(path string) (index uint64) {
	_ = scanLog(path, func(record *walpb.Record) bool { // a torn record ends the log, as it does for etcd
		if record.GetType() == wal.StateType {
			index = wal.MustUnmarshalState(record.Data).GetCommit()
		}
		return true
	})
	return index
}

// lacksCommit reports whether a file of the log can be read to its end, and commits nothing.
func lacksCommit(path string) bool {
	err := scanLog(path, func(record *walpb.Record) bool {
		return record.GetType() != wal.StateType || wal.MustUnmarshalState(record.Data).GetCommit() == 0
	})
	return errors.Is(err, io.EOF)
}
