package configfile_test

import (
	"crypto/tls"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/metaetcd/metaetcd/internal/cluster/configfile"
)

func TestInheritedCredentials(t *testing.T) {
	type c = configfile.Credentials
	inMemory := &tls.Config{}
	for _, tc := range []struct{ own, defaults, want c }{
		{c{}, c{User: "a", PasswordFile: "p"}, c{User: "a", PasswordFile: "p"}},
		{c{User: "b:x"}, c{User: "a", PasswordFile: "p"}, c{User: "b:x"}},
		{c{User: "b"}, c{User: "a", PasswordFile: "p"}, c{User: "b"}},
		{c{PasswordFile: "q"}, c{User: "a:x"}, c{User: "a", PasswordFile: "q"}},
		{c{}, c{TLS: inMemory}, c{TLS: inMemory}},
		{c{CACert: "ca"}, c{TLS: inMemory}, c{CACert: "ca"}},
		{c{TLS: inMemory}, c{CACert: "ca", Cert: "c", Key: "k"}, c{TLS: inMemory}},
	} {
		require.Equal(t, tc.want, tc.own.Or(tc.defaults))
	}
}
