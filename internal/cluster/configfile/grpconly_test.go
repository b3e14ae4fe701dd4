package configfile_test

import (
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/metaetcd/metaetcd/internal/cluster/configfile"
)

func TestOnlyFalseKeepsHTTPOnTheClientPorts(t *testing.T) {
	for line, want := range map[string]bool{
		"":                      false,
		"etcd-grpc-only:":       false,
		"etcd-grpc-only: true":  false,
		"etcd-grpc-only: false": true,
	} {
		f, err := configfile.Parse([]byte("coordinator: {endpoints: 'a:1'}\n" + line))
		require.NoError(t, err, line)
		require.Equal(t, want, f.EtcdServesHTTP, line)
	}
}
