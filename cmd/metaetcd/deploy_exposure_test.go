package main

import (
	"os"
	"path/filepath"
	"regexp"
	"testing"

	"github.com/stretchr/testify/require"
)

// Other users of a host can reach its loopback ports, and create files in /dev/shm.
func TestShippedEtcdsAreClosedToLocalUsers(t *testing.T) {
	for _, name := range []string{"metaetcd-coordinator.service", "metaetcd-member@.service"} {
		text, err := os.ReadFile(filepath.Join(deployment, "systemd", name))
		require.NoError(t, err)
		unit := string(text)
		require.Contains(t, unit, "=ETCD_LISTEN_PEER_URLS=https://", name)
		require.Contains(t, unit, "=ETCD_PEER_CLIENT_CERT_AUTH=true\n", name)
		require.Contains(t, unit, "=ETCD_INITIAL_ADVERTISE_PEER_URLS=http://127.0.0.1:2380\n",
			"with another URL, a coordinator that starts empty would get another ID than the members have recorded")
		own := regexp.MustCompile(`\nStateDirectory=(.+)\nStateDirectoryMode=0700\n`).FindStringSubmatch(unit)
		require.NotNil(t, own, name)
		require.Contains(t, unit, "=ETCD_DATA_DIR=/var/lib/"+own[1]+"\n", name)
	}
}
