package check_test

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/metaetcd/metaetcd/cmd/metaetcd/internal/auth/authstate"
	"github.com/metaetcd/metaetcd/cmd/metaetcd/internal/command/check"
	"github.com/metaetcd/metaetcd/internal/format"
	"github.com/metaetcd/metaetcd/internal/service"
	"github.com/metaetcd/metaetcd/metaetcdtest"
)

func TestMembersThatDisagreeOnUsersAreFound(t *testing.T) {
	cluster := metaetcdtest.New(t, 2, metaetcdtest.WithUnsafeNoFsync())
	state := func(revision uint64) []byte {
		encoded, err := (&authstate.State{Revision: revision}).Encode()
		require.NoError(t, err)
		return encoded
	}
	cli, target := cluster.Client(t), cluster.Config()
	for old := range int64(2) {
		_, err := service.AuthOf(cli).Swap(t.Context(), old, state(1))
		require.NoError(t, err)
	}
	require.NoError(t, cli.Close())
	w := &fixture{t: t, cfg: check.Config{Coordinator: target.Coordinator, Members: target.Members, Timeout: time.Minute, RecheckDelay: time.Millisecond, History: 100}}
	m := target.Members[1].Client
	var err error
	w.cfg.Topology, err = format.ParseTopology(w.get(m, format.KeyTopology))
	require.NoError(t, err)
	require.Empty(t, w.check())

	for _, c := range []struct {
		key   string
		value []byte // nil deletes the key
		want  string
	}{
		{format.KeyAuth, format.AuthVersion{Generation: 1, Nonce: "x"}.Encode(), "member-1 lacks a change of the users and roles, and still has generation 1"},
		{format.KeyAuth, format.AuthVersion{Generation: 2, Nonce: "x"}.Encode(), "member-1 has other users and roles than member member-0 in the same generation"},
		{format.KeyAuthState, state(2), "member-1 has other users and roles than member member-0 in the same generation"},
		{format.KeyAuthState, nil, "member-1 has only one of the two records of users and roles: it has lost data"},
		{format.KeyAuthState, []byte("secret"), `member-1 has records that cannot be read: "\x00~auth"`},
		{format.KeyAuth, []byte("x"), `member-1 has records that cannot be read: "\x00auth"`},
	} {
		before := w.get(m, c.key)
		w.set(m, c.key, c.value)
		require.Contains(t, w.check(), c.want)
		w.set(m, c.key, before)
	}
}
