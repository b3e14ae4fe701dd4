package store

import (
	"fmt"
	"os"
	"slices"
	"strings"

	"github.com/go-ini/ini"
	"github.com/minio/minio-go/v7/pkg/credentials"
)

// loadProfiles reads a file of profiles. As with AWS's tools, keys may be in capitals.
func loadProfiles(path string) (*ini.File, error) {
	text, err := os.ReadFile(path)
	if err != nil {
		return nil, err
	}
	if slices.Contains(text, 0) {
		return nil, fmt.Errorf("%s seems to be UTF-16: save it as UTF-8", path)
	}
	// A command line needs its quotes, and may have # and ; in its words.
	options := ini.LoadOptions{
		AllowNestedValues: true, PreserveSurroundedQuote: true, SpaceBeforeInlineComment: true, InsensitiveKeys: true,
	}
	lines := strings.NewReplacer("\r\n", "\n", "\r", "\n").Replace(string(text))
	file, err := ini.LoadSources(options, []byte(lines))
	if err != nil { // its text would quote a line, which may have a key
		return nil, fmt.Errorf("%s is not in the format of AWS's profiles", path)
	}
	return file, nil
}

func unquoted(value string) string { return strings.Trim(strings.TrimSpace(value), `"'`) }

// resembles reports whether a section, such as [ Default ], may be meant for a profile.
// Keys above the first section count as [DEFAULT].
func resembles(section *ini.Section, profile string) bool {
	name := strings.TrimSpace(strings.ToLower(section.Name()))
	return strings.EqualFold(unquoted(strings.TrimPrefix(name, "profile ")), profile)
}

// strayEndpoint returns an error if a section has something like endpoint_url, such as
// endpoint-url or AWS_ENDPOINT_URL, at its top or below s3.
func strayEndpoint(section *ini.Section, path string) error {
	for _, line := range slices.Concat(section.KeyStrings(), section.Key("s3").NestedValues()) {
		name, value, nested := strings.Cut(strings.ToLower(line), "=")
		if !nested && section.HasKey(name) {
			value = section.Key(name).String()
		}
		hasAddress := strings.ContainsAny(name+value, ".:") // unlike use_fips_endpoint = true
		if hasAddress && strings.Contains(name, "endpoint") && !strings.Contains(name, "metadata") {
			return fmt.Errorf("%s: [%s] seems to name a server, but requests would go to AWS: "+
				"write `endpoint_url = URL` below exactly [default] or [profile NAME], or set AWS_ENDPOINT_URL", path, section.Name())
		}
	}
	return nil
}

// profileKeys reads a profile's keys for each request, so they can be rotated. The S3
// library's own provider would miss keys in capitals, and send unsigned requests.
type profileKeys struct{ path, section string }

// Retrieve implements credentials.Provider.
func (p profileKeys) Retrieve() (credentials.Value, error) {
	file, err := loadProfiles(p.path)
	if err != nil {
		return credentials.Value{}, err
	}
	key := func(name string) string { return unquoted(file.Section(p.section).Key(name).String()) }
	keys := credentials.Value{
		AccessKeyID: key("aws_access_key_id"), SecretAccessKey: key("aws_secret_access_key"),
		SessionToken: key("aws_session_token"), SignerType: credentials.SignatureV4,
	}
	if keys.AccessKeyID == "" || keys.SecretAccessKey == "" {
		return credentials.Value{}, fmt.Errorf("%s: [%s] needs aws_access_key_id and aws_secret_access_key", p.path, p.section)
	}
	return keys, nil
}

// RetrieveWithCredContext implements credentials.Provider.
func (p profileKeys) RetrieveWithCredContext(*credentials.CredContext) (credentials.Value, error) {
	return p.Retrieve()
}

// IsExpired implements credentials.Provider.
func (profileKeys) IsExpired() bool { return true }
