// Package authstate defines the users and roles of a meta cluster, and the format in
// which they are stored. docs/architecture/storage.md describes it.
package authstate

import (
	"bytes"
	"crypto/rand"
	"errors"
	"fmt"
	"slices"

	"google.golang.org/protobuf/encoding/protowire"
	"google.golang.org/protobuf/proto"

	"go.etcd.io/etcd/api/v3/authpb"
)

// State is what etcd keeps in its buckets auth, authUsers and authRoles, plus
// the key of the simple tokens. It holds secrets: never log or print it.
type State struct {
	Enabled  bool
	Revision uint64         // etcd's auth revision
	Users    []*authpb.User // with bcrypt hashes; Decode sorts them by name
	Roles    []*authpb.Role // Decode sorts them by name
	// TokenKey signs simple tokens. It comes from NewTokenKey, and is required
	// if Enabled is set.
	TokenKey []byte
	// MinTokenRevision is the auth revision of the last password change or
	// deletion of a user. Older JWTs are rejected. It may be 0.
	MinTokenRevision uint64
}

const tokenKeyBytes = 32

// NewTokenKey returns a random value for State.TokenKey.
func NewTokenKey() []byte {
	key := make([]byte, tokenKeyBytes)
	_, _ = rand.Read(key) // it never fails
	return key
}

// version is the first byte of an encoded State. A protobuf message with the
// fields below follows it.
const version = 1

const (
	fieldEnabled protowire.Number = 1 + iota
	fieldRevision
	fieldTokenKey
	fieldUser
	fieldRole
	fieldMinTokenRevision
)

var errDamaged = errors.New("the stored users and roles are damaged")

// Encode returns the stored form of s. Equal states have equal encodings,
// whatever the order of their users and roles.
func (s *State) Encode() ([]byte, error) {
	sorted := *s
	if err := sorted.normalize(); err != nil {
		return nil, err
	}
	b := []byte{version}
	b = protowire.AppendVarint(protowire.AppendTag(b, fieldEnabled, protowire.VarintType),
		protowire.EncodeBool(s.Enabled))
	b = protowire.AppendVarint(protowire.AppendTag(b, fieldRevision, protowire.VarintType), s.Revision)
	b = protowire.AppendBytes(protowire.AppendTag(b, fieldTokenKey, protowire.BytesType), s.TokenKey)
	if s.MinTokenRevision > 0 {
		b = protowire.AppendVarint(protowire.AppendTag(b, fieldMinTokenRevision, protowire.VarintType),
			s.MinTokenRevision)
	}
	b, err := appendMessages(b, fieldUser, sorted.Users)
	if err != nil {
		return nil, err
	}
	return appendMessages(b, fieldRole, sorted.Roles)
}

func appendMessages[M proto.Message](b []byte, field protowire.Number, messages []M) ([]byte, error) {
	for _, m := range messages {
		encoded, err := proto.MarshalOptions{Deterministic: true}.Marshal(m)
		if err != nil {
			return nil, fmt.Errorf("encode users and roles: %w", err)
		}
		b = protowire.AppendBytes(protowire.AppendTag(b, field, protowire.BytesType), encoded)
	}
	return b, nil
}

// Decode parses what Encode returned. It rejects unknown versions and fields,
// because they may restrict access. The result shares no memory with b.
func Decode(b []byte) (*State, error) {
	if len(b) == 0 {
		return nil, errDamaged
	}
	if b[0] != version {
		return nil, fmt.Errorf("the users and roles are stored in format %d, and this release reads format %d: use a newer one", b[0], version)
	}
	s := &State{}
	for b = b[1:]; len(b) > 0; {
		field, kind, n := protowire.ConsumeField(b)
		if n < 0 || !s.setField(field, kind, b[protowire.SizeTag(field):n]) {
			return nil, errDamaged
		}
		b = b[n:]
	}
	if err := s.normalize(); err != nil {
		return nil, fmt.Errorf("%w: %w", errDamaged, err)
	}
	return s, nil
}

// setField reports whether the field is known and its value is valid.
func (s *State) setField(field protowire.Number, kind protowire.Type, value []byte) bool {
	number, _ := protowire.ConsumeVarint(value)
	content, _ := protowire.ConsumeBytes(value)
	switch {
	case field == fieldEnabled && kind == protowire.VarintType:
		s.Enabled = protowire.DecodeBool(number)
	case field == fieldRevision && kind == protowire.VarintType:
		s.Revision = number
	case field == fieldMinTokenRevision && kind == protowire.VarintType:
		s.MinTokenRevision = number
	case field == fieldTokenKey && kind == protowire.BytesType:
		s.TokenKey = append([]byte(nil), content...)
	case field == fieldUser && kind == protowire.BytesType:
		user := &authpb.User{}
		s.Users = append(s.Users, user)
		return proto.Unmarshal(content, user) == nil
	case field == fieldRole && kind == protowire.BytesType:
		role := &authpb.Role{}
		s.Roles = append(s.Roles, role)
		return proto.Unmarshal(content, role) == nil
	default:
		return false
	}
	return true
}

// normalize validates s, and replaces its users and roles with sorted copies.
func (s *State) normalize() (err error) {
	if s.Enabled && len(s.TokenKey) != tokenKeyBytes {
		return errors.New("authentication is enabled, but there is no key for tokens")
	}
	if s.Users, err = sortedByName("user", s.Users); err != nil {
		return err
	}
	s.Roles, err = sortedByName("role", s.Roles)
	return err
}

func sortedByName[M interface{ GetName() []byte }](kind string, list []M) ([]M, error) {
	list = slices.SortedFunc(slices.Values(list), func(a, b M) int { return bytes.Compare(a.GetName(), b.GetName()) })
	for i := 1; i < len(list); i++ {
		if bytes.Equal(list[i-1].GetName(), list[i].GetName()) {
			return nil, fmt.Errorf("the %s %q exists twice", kind, list[i].GetName())
		}
	}
	return list, nil
}
