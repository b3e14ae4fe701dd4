package main

import (
	"fmt"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/metaetcd/metaetcd"
	"github.com/metaetcd/metaetcd/internal/cluster/configfile"
)

// One mistyped https:// would otherwise run a cluster without certificates, and send it
// the password in plain text. No case here is dialed.
func TestAFileWithCertificatesRefusesPlainHTTP(t *testing.T) {
	ca := makeCertificates(t, t.TempDir()).ca
	check := func(top, birch string) error {
		file, err := configfile.Parse(fmt.Appendf(nil, "%s\ncoordinator: {endpoints: 'https://clock.invalid:1'}\nmembers:\n"+
			"- {name: ash, endpoints: 'https://ash.invalid:1', cacert: %q}\n- {name: birch, endpoints: %q}\n", top, ca, birch))
		require.NoError(t, err)
		return file.Check()
	}
	shared := fmt.Sprintf("cacert: %q", ca)
	for _, birch := range []string{"http://birch.invalid:1", "http://192.0.2.1:1", "b.invalid:1, http://birch.invalid:1"} {
		err := check(shared, birch)
		require.ErrorContains(t, err, "member birch: ", birch)
		require.ErrorContains(t, err, "write https://", birch)
	}
	require.ErrorContains(t, check("", "https://b.invalid:1, http://birch.invalid:1"), "endpoint 2 begins with http://")

	for _, birch := range []string{"birch.invalid:1", "http://localhost:1", "http://127.0.0.2:1", "http://[::1]:1", "unix:///run/birch"} {
		require.NoError(t, check(shared, birch), birch)
	}
	require.NoError(t, check("", "http://birch.invalid:1"), "only other clusters have certificates")

	_, err := metaetcd.ConnectConfig(bounded(t), &metaetcd.ConnConfig{
		Credentials: metaetcd.Credentials{CAFile: ca},
		Coordinator: metaetcd.ClusterConfig{Endpoints: []string{"127.0.0.1:1"}},
		Members:     []metaetcd.ClusterConfig{{Name: "birch", Endpoints: []string{"http://birch.invalid:1"}}},
	})
	require.ErrorIs(t, err, metaetcd.ErrConfig)
}
