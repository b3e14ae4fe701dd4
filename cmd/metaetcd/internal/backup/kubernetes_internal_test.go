package backup

import (
	"testing"

	"github.com/stretchr/testify/require"
	"go.etcd.io/etcd/api/v3/mvccpb"
)

func TestRecognizesKubernetesObjectsUnderAnyPrefix(t *testing.T) {
	for value, want := range map[string]int{
		"k8s\x00protobuf":          1,
		"\x00k8s\x01compressed":    1,
		"k8s:enc:aesgcm:v1:key1:…": 1,
		"k8s":                      0,
	} {
		var objects kubernetesObjects
		objects.add(&mvccpb.KeyValue{Key: []byte("/acme/pods/shop/web"), Value: []byte(value)})
		require.Equal(t, want, objects.all, "%q", value)
	}
}
