package directory_test

import (
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/metaetcd/metaetcd/internal/cluster/directory"
)

func TestIsLocal(t *testing.T) {
	for _, endpoint := range []string{"http://127.0.0.2:2379", "https://LocalHost:2379", "http://[::1]:2379", "http://0.0.0.0:2379", "unix:///run/ash", "unixs:ash:1"} {
		require.True(t, directory.IsLocal(endpoint), endpoint)
	}
	for _, endpoint := range []string{"http://10.0.0.1:2379", "https://ash:2379", "http://unix:2379"} {
		require.False(t, directory.IsLocal(endpoint), endpoint)
	}
}
