package snapshot

import (
	"bytes"
	"context"
	"encoding/binary"
	"fmt"

	bolt "go.etcd.io/bbolt"
	"go.etcd.io/etcd/api/v3/authpb"
	"go.etcd.io/etcd/server/v3/storage/backend"
	"go.etcd.io/etcd/server/v3/storage/schema"
	"google.golang.org/protobuf/proto"

	"github.com/metaetcd/metaetcd/cmd/metaetcd/internal/auth/authstate"
)

// AuthStore reads the users and roles of a meta cluster. *authstore.Store
// implements it.
type AuthStore interface {
	Load(ctx context.Context, known int64) (generation int64, value []byte, err error)
}

// loadAuth returns the current users and roles, or nil if there never were any.
func loadAuth(ctx context.Context, from AuthStore) (*authstate.State, error) {
	generation, value, err := from.Load(ctx, 0)
	if err != nil {
		return nil, fmt.Errorf("reading the users and roles: %w", err)
	}
	if generation == 0 {
		return nil, nil
	}
	return authstate.Decode(value)
}

// auth fills etcd's buckets of users and roles. It leaves out the key of the
// tokens, so a backup cannot be used to forge one.
func (w *writer) auth(s *authstate.State) error {
	if s == nil {
		return nil
	}
	enabled := []byte{0}
	if s.Enabled {
		enabled[0] = 1
	}
	if err := w.put(schema.Auth.Name(), schema.AuthEnabledKeyName, enabled); err != nil {
		return err
	}
	if err := w.put(schema.Auth.Name(), schema.AuthRevisionKeyName, binary.BigEndian.AppendUint64(nil, s.Revision)); err != nil {
		return err
	}
	if err := putByName(w, schema.AuthUsers, s.Users); err != nil {
		return err
	}
	return putByName(w, schema.AuthRoles, s.Roles)
}

// named is a user or a role.
type named interface {
	proto.Message
	GetName() []byte
}

func putByName[M named](w *writer, bucket backend.Bucket, all []M) error {
	for _, m := range all {
		value, err := proto.Marshal(m)
		if err == nil {
			err = w.put(bucket.Name(), m.GetName(), value)
		}
		if err != nil {
			return fmt.Errorf("saving %q in %s: %w", m.GetName(), bucket, err)
		}
	}
	return nil
}

// readAuth returns the users and roles of a database.
func readAuth(tx *bolt.Tx) (s authstate.State, err error) {
	if b := tx.Bucket(schema.Auth.Name()); b != nil {
		s.Enabled = bytes.Equal(b.Get(schema.AuthEnabledKeyName), []byte{1})
		if revision := b.Get(schema.AuthRevisionKeyName); revision != nil {
			s.Revision = binary.BigEndian.Uint64(revision)
		}
	}
	if s.Users, err = decodeBucket[authpb.User](tx, schema.AuthUsers, inValue); err != nil {
		return s, err
	}
	s.Roles, err = decodeBucket[authpb.Role](tx, schema.AuthRoles, inValue)
	return s, err
}
