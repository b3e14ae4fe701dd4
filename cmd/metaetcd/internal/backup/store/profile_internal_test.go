package store

import (
	"encoding/pem"
	"net/http"
	"net/http/httptest"
	"os"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
)

// The test only reads settings. It opens no bucket, so a misread profile sends nothing to AWS.
func TestProfilesAsPeopleWriteThem(t *testing.T) {
	url := stubS3(t, http.NotFound)
	read := func(text string) (*settings, error) {
		setenv(t, "AWS_ENDPOINT_URL", "", "AWS_CONFIG_FILE", tempFile(t, strings.ReplaceAll(text, "@", url)))
		return readSettings()
	}
	for _, text := range []string{
		"[default]\nENDPOINT_URL = @\n",
		"\ufeff[default]\r\nEndpoint_Url=\"@\"\r\n",
		"[default]\rendpoint_url = @\r",
		"[default]\nS3 =\n  ENDPOINT_URL = '@'\n",
		"[default]\nSERVICES = Local\n[services Local]\nS3 =\n\tENDPOINT_URL=@\n",
	} {
		s, err := read(text)
		require.NoError(t, err, text)
		require.Equal(t, url, s.endpoint.String(), text)
	}
	for _, text := range []string{
		"[default]\nendpoint-url = @\n",
		"[default]\nAWS_ENDPOINT_URL = @\n",
		"[default]\ns3 =\n  endpoint_url: @\n",
		"[ Default ]\nendpoint_url = @\n",
		"endpoint_url = @\n",
		"[default]\nservices = local\n[services local]\ns3 =\nendpoint_url = @\n",
		"[default]\nservices = local\n[services other]\ns3 =\n  endpoint_url = @\n",
	} {
		_, err := read(text)
		require.ErrorContains(t, err, "would go to AWS", text)
	}
	for _, text := range []string{
		"[default]\nuse_fips_endpoint = false\nendpoint_url =\nec2_metadata_service_endpoint = @\n[profile other]\nendpoint_url = @\n",
		"[default]\nservices = local\n[services local]\nsts =\n  endpoint_url = @\n",
	} {
		s, err := read(text)
		require.NoError(t, err, text)
		require.Equal(t, "s3.amazonaws.com", s.endpoint.Host, text)
	}
}

// The test only reads settings.
func TestDestination(t *testing.T) {
	const profiles = `[default]
endpoint_url = http://default.invalid
[profile second]
endpoint_url = http://second.invalid/
[profile third]
endpoint_url = http://third.invalid
role_arn = some-role
use_fips_endpoint = True
ignore_configured_endpoint_urls = false
`
	for name, c := range map[string]struct {
		variables []string
		want      Destination
	}{
		"no variable":         {nil, Destination{"http://default.invalid", "default", nil}},
		"AWS_DEFAULT_PROFILE": {[]string{"AWS_DEFAULT_PROFILE", "second"}, Destination{"http://second.invalid", "second", nil}},
		"ignored settings": {
			[]string{"AWS_PROFILE", "third", "AWS_DEFAULT_PROFILE", "second", "AWS_IGNORE_CONFIGURED_ENDPOINT_URLS", "true"},
			Destination{
				"http://third.invalid", "third",
				[]string{"use_fips_endpoint", "ignore_configured_endpoint_urls", "role_arn", "AWS_DEFAULT_PROFILE"},
			},
		},
	} {
		t.Run(name, func(t *testing.T) {
			stubS3(t, http.NotFound)
			setenv(t, append(c.variables, "AWS_ENDPOINT_URL", "", "AWS_CONFIG_FILE", tempFile(t, profiles))...)
			s, err := readSettings()
			require.NoError(t, err)
			require.Equal(t, c.want, s.destination())
		})
	}
}

func TestKeysInCapitalsAreRotated(t *testing.T) {
	signed := make(chan string, 1)
	url := stubS3(t, func(_ http.ResponseWriter, r *http.Request) { signed <- r.Header.Get("Authorization") })
	const profile = "[default]\nAWS_SECRET_ACCESS_KEY=secret\nAWS_ACCESS_KEY_ID="
	path := tempFile(t, profile+"old")
	setenv(t, "AWS_ACCESS_KEY_ID", "", "AWS_SHARED_CREDENTIALS_FILE", path)
	b := openAt(t, url)
	for _, id := range []string{"old", "new"} {
		require.NoError(t, os.WriteFile(path, []byte(profile+id), 0o600))
		require.NoError(t, put(t, b))
		require.Contains(t, <-signed, "Credential="+id+"/")
	}
}

func TestBundleWithAByteOrderMark(t *testing.T) {
	stubS3(t, http.NotFound)
	server := httptest.NewTLSServer(http.HandlerFunc(func(http.ResponseWriter, *http.Request) {}))
	defer server.Close()
	authority := pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: server.Certificate().Raw})
	setenv(t, "AWS_ENDPOINT_URL", server.URL, "AWS_CA_BUNDLE", tempFile(t, "\ufeff"+string(authority)))
	require.NoError(t, put(t, openAt(t, server.URL)))
}
