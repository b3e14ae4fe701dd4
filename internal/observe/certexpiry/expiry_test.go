package certexpiry_test

import (
	"crypto/ed25519"
	"crypto/rand"
	"crypto/tls"
	"crypto/x509"
	"encoding/pem"
	"os"
	"path/filepath"
	"testing"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/stretchr/testify/require"

	"github.com/metaetcd/metaetcd/internal/observe/certexpiry"
)

func leaf(expires int64) *x509.Certificate { return &x509.Certificate{NotAfter: time.Unix(expires, 0)} }

func authority(expires int64) *x509.Certificate {
	return &x509.Certificate{NotAfter: time.Unix(expires, 0), IsCA: true, BasicConstraintsValid: true}
}

func TestFiles(t *testing.T) {
	path, reg := filepath.Join(t.TempDir(), "tls.crt"), prometheus.NewPedanticRegistry()
	reg.MustRegister(certexpiry.Files(path, "", path, path+".missing"))
	scraped := func(certificates ...*x509.Certificate) float64 {
		text := pem.EncodeToMemory(&pem.Block{Type: "PRIVATE KEY", Bytes: []byte("not a certificate")})
		for _, c := range certificates {
			public, private, err := ed25519.GenerateKey(nil)
			require.NoError(t, err)
			der, err := x509.CreateCertificate(rand.Reader, c, c, public, private)
			require.NoError(t, err)
			text = append(text, pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: der})...)
		}
		require.NoError(t, os.WriteFile(path, text, 0o600))
		families, err := reg.Gather()
		require.NoError(t, err)
		require.Len(t, families[0].Metric, 1)
		return families[0].Metric[0].GetGauge().GetValue()
	}
	require.EqualValues(t, 400, scraped(leaf(400)))
	require.EqualValues(t, 200, scraped(leaf(300), authority(200)), "a chain ends with its weakest link")
	require.EqualValues(t, 500, scraped(authority(100), authority(500)), "an old authority stays during its replacement")
}

func TestOfServer(t *testing.T) {
	require.True(t, certexpiry.OfServer(tls.ConnectionState{}).IsZero())
	state := tls.ConnectionState{PeerCertificates: []*x509.Certificate{leaf(300)}}
	require.EqualValues(t, 300, certexpiry.OfServer(state).Unix())
	state.VerifiedChains = [][]*x509.Certificate{{leaf(300), authority(100)}, {leaf(300), authority(200)}}
	require.EqualValues(t, 200, certexpiry.OfServer(state).Unix())
}
