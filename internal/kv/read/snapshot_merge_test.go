package read

import (
	"testing"

	"github.com/stretchr/testify/require"
	"go.etcd.io/etcd/api/v3/mvccpb"

	"github.com/metaetcd/metaetcd/internal/log/mergedlog"
)

// Package bridge hands a list to its caller without copying it.
func TestAListSharesNoBytesWithTheLog(t *testing.T) {
	logged := &mvccpb.KeyValue{Key: []byte("key"), Value: []byte("secret")}
	kvs, _, err := collect([]snapshotPart{{Tail: []*mergedlog.Event{{Type: mvccpb.Event_PUT, Kv: logged}}}}, 0)
	require.NoError(t, err)
	require.Len(t, kvs, 1)
	clear(kvs[0].Key)
	clear(kvs[0].Value)
	require.Equal(t, "key", string(logged.Key))
	require.Equal(t, "secret", string(logged.Value))
}
