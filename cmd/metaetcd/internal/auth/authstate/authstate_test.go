package authstate_test

import (
	"strings"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"go.etcd.io/etcd/api/v3/authpb"

	"github.com/metaetcd/metaetcd/cmd/metaetcd/internal/auth/authstate"
)

var (
	tokenKey = strings.Repeat("k", 32)
	golden   = "\x01\x08\x01\x10\x07\x1a\x20" + tokenKey + "\x30\x05" +
		"\x22\x09\x0a\x03ann\x22\x02\x08\x01" +
		"\x22\x12\x0a\x04root\x12\x04hash\x1a\x04root" +
		"\x2a\x0d\x0a\x01r\x12\x08\x08\x02\x12\x01a\x1a\x01b"
)

func TestTheStoredFormatIsFixed(t *testing.T) {
	encoded, err := (&authstate.State{
		Enabled: true, Revision: 7, TokenKey: []byte(tokenKey), MinTokenRevision: 5,
		Users: []*authpb.User{
			{Name: []byte("root"), Password: []byte("hash"), Roles: []string{"root"}},
			{Name: []byte("ann"), Options: &authpb.UserAddOptions{NoPassword: true}},
		},
		Roles: []*authpb.Role{{Name: []byte("r"), KeyPermission: []*authpb.Permission{
			{PermType: authpb.Permission_READWRITE, Key: []byte("a"), RangeEnd: []byte("b")},
		}}},
	}).Encode()
	require.NoError(t, err)
	assert.Equal(t, golden, string(encoded))

	decoded, err := authstate.Decode([]byte(golden))
	require.NoError(t, err)
	encoded, err = decoded.Encode()
	require.NoError(t, err)
	assert.Equal(t, golden, string(encoded))
}

func TestDecodeRejectsWhatItDoesNotUnderstand(t *testing.T) {
	for name, c := range map[string]struct{ stored, want string }{
		"empty":          {"", "damaged"},
		"newer version":  {"\x02" + golden[1:], "format 2"},
		"truncated":      {golden[:len(golden)-1], "damaged"},
		"unknown field":  {golden + "\x38\x01", "damaged"},
		"wrong type":     {golden + "\x0a\x00", "damaged"},
		"invalid user":   {golden + "\x22\x01\x0a", "damaged"},
		"duplicate user": {golden + "\x22\x05\x0a\x03ann", `"ann" exists twice`},
		"no token key":   {"\x01\x08\x01", "no key for tokens"},
	} {
		_, err := authstate.Decode([]byte(c.stored))
		assert.ErrorContains(t, err, c.want, name)
	}
}
