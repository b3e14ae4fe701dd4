package certificates

import (
	"crypto"
	"crypto/rand"
	"crypto/x509"
	"math/big"
	"os"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
)

const fileWithList = `coordinator: {endpoints: "https://127.0.0.1:1"}
serve: {client-crl-file: revoked.der}
`

// revoke writes a list that names the certificate in a folder of pki.
func revoke(t *testing.T, list, folder string) {
	ca, err := readIssuer("pki-authorities/users")
	require.NoError(t, err)
	require.NoError(t, ca.loadKey())
	entry := x509.RevocationListEntry{SerialNumber: leafIn(t, folder).SerialNumber, RevocationTime: time.Now()}
	template := &x509.RevocationList{Number: big.NewInt(1), RevokedCertificateEntries: []x509.RevocationListEntry{entry}}
	der, err := x509.CreateRevocationList(rand.Reader, template, ca.certificate(), ca.key.(crypto.Signer))
	require.NoError(t, err)
	require.NoError(t, os.WriteFile(list, der, 0o600))
}

func TestRenewalDoesNotReviveARevokedKey(t *testing.T) {
	setUpWith(t, fileWithList)
	succeed(t, "--users=ann,bob")
	revoke(t, "revoked.der", "ann")
	ann, bob := leafIn(t, "ann"), leafIn(t, "bob")

	require.Contains(t, succeed(t), "pki/ann/tls.crt is not renewed, because it is revoked")
	succeed(t, "--users=ann")
	require.True(t, ann.Equal(leafIn(t, "ann")))
	require.False(t, bob.Equal(leafIn(t, "bob")), "the others are renewed")

	require.NoError(t, os.Rename("pki/ann/tls.crt", "ann.crt"))
	require.ErrorContains(t, issue("--users=ann"), "may be a revoked key")
	require.NoError(t, os.Rename("ann.crt", "pki/ann/tls.crt"))

	succeed(t, "--new-key=pki/ann/tls.key")
	require.NotEqual(t, ann.PublicKey, leafIn(t, "ann").PublicKey)
}

func TestRotationLeavesARevokedCertificateBehind(t *testing.T) {
	setUpWith(t, fileWithList)
	succeed(t, "--users=ann,bob")
	revoke(t, "revoked.der", "ann")
	succeed(t, replace, "now", "--yes")
	require.Error(t, verify(t, "ann", serve, "", x509.ExtKeyUsageClientAuth))
	require.NoError(t, verify(t, "bob", serve, "", x509.ExtKeyUsageClientAuth))
}

func TestRenewalNeedsTheRevocationList(t *testing.T) {
	setUpWith(t, fileWithList)
	succeed(t)
	before := filesIn(t, "pki")
	require.ErrorContains(t, issue(), "name a copy of the list with --client-crl-file")
	require.NoError(t, os.WriteFile("revoked.der", []byte("-----BEGIN X509 CRL-----\n"), 0o600))
	require.ErrorContains(t, issue(), "must be a revocation list in DER")
	require.Equal(t, before, filesIn(t, "pki"))

	revoke(t, "copy.der", "user")
	require.Contains(t, succeed(t, "--client-crl-file=copy.der"), "because it is revoked")
}

func TestRevocationListOfTheEtcdServers(t *testing.T) {
	setUpWith(t, `coordinator: {endpoints: "https://127.0.0.1:1", etcd-flags: {client-crl-file: revoked.der}}`)
	succeed(t)
	revoke(t, "revoked.der", etcd)
	before := leafIn(t, etcd)
	succeed(t)
	require.True(t, before.Equal(leafIn(t, etcd)))
}
