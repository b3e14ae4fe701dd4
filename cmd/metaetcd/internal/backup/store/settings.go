package store

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"io/fs"
	"net/url"
	"os"
	"regexp"
	"slices"
	"strings"

	"github.com/aws/aws-sdk-go-v2/aws"
	"github.com/aws/aws-sdk-go-v2/config"
	"github.com/minio/minio-go/v7"
	"github.com/minio/minio-go/v7/pkg/encrypt"

	"github.com/metaetcd/metaetcd/internal/cluster/configfile"
)

// settings say how to reach S3. AWS's SDK reads them from its variables and profiles.
type settings struct {
	env     config.EnvConfig
	profile config.SharedConfig // the zero value if the files have no default profile
	keys    aws.CredentialsProvider

	configFile, credentialsFile profileFile
}

// profileFile is ~/.aws/config or ~/.aws/credentials.
type profileFile struct {
	path string
	text []byte // empty if the file does not exist
}

// readProfileFile reads the file that a variable names, or else the one at defaultPath.
// It reports what the SDK would skip silently.
func readProfileFile(named, defaultPath string) (profileFile, error) {
	path := configfile.ExpandHome(cmp.Or(named, defaultPath))
	text, err := os.ReadFile(path)
	// A service may be denied the home directory, and have all it needs in variables.
	homeIsDenied := named == "" && errors.Is(err, fs.ErrPermission)
	if err != nil && !errors.Is(err, fs.ErrNotExist) && !homeIsDenied {
		return profileFile{}, err
	}
	if bytes.HasPrefix(text, []byte("\ufeff")) || bytes.Contains(text, []byte{0}) {
		return profileFile{}, fmt.Errorf("AWS's tools cannot read %s: save it as UTF-8, without a byte order mark", path)
	}
	return profileFile{path, text}, nil
}

// readSettings sends no request.
//
//nolint:contextcheck,nolintlint // the SDK only reads files here; this hides it from its callers' checks
func readSettings() (_ *settings, err error) {
	s := &settings{}
	if s.env, err = config.NewEnvConfig(); err != nil {
		return nil, err
	}
	if s.configFile, err = readProfileFile(s.env.SharedConfigFile, config.DefaultSharedConfigFilename()); err != nil {
		return nil, err
	}
	if s.credentialsFile, err = readProfileFile(s.env.SharedCredentialsFile, config.DefaultSharedCredentialsFilename()); err != nil {
		return nil, err
	}
	if err := s.readProfile(); err != nil {
		return nil, err
	}
	return s, s.chooseCredentials()
}

func (s *settings) readProfile() (err error) {
	name := cmp.Or(s.env.SharedConfigProfile, "default")
	s.profile, err = config.LoadSharedConfigProfile(context.Background(), name, func(o *config.LoadSharedConfigOptions) {
		o.ConfigFiles = []string{s.configFile.path}
		o.CredentialsFiles = []string{s.credentialsFile.path}
	})
	_, missing := err.(config.SharedConfigProfileNotExistError) //nolint:errorlint // a wrapped one is about a source_profile
	if err == nil || (missing && s.env.SharedConfigProfile == "") {
		return nil
	}
	return fmt.Errorf("reading %s and %s: %w", s.configFile.path, s.credentialsFile.path, err)
}

// endpointOf returns the URL that the settings give a service, or "".
func (s *settings) endpointOf(service string) string {
	return cmp.Or(
		os.Getenv("AWS_ENDPOINT_URL_"+strings.ToUpper(service)),
		s.env.BaseEndpoint,
		s.profile.Services.ServiceValues[service]["endpoint_url"],
		s.profile.BaseEndpoint,
	)
}

const awsEndpoint = "https://s3.amazonaws.com"

// endpoint returns the server that the settings name, or else AWS.
func (s *settings) endpoint() (*url.URL, error) {
	named := s.endpointOf("s3")
	if named == "" {
		if err := s.checkAWSIsMeant(); err != nil {
			return nil, err
		}
	} else if aws.ToBool(cmp.Or(s.env.IgnoreConfiguredEndpoints, s.profile.IgnoreConfiguredEndpoints)) {
		return nil, errors.New("a server for S3 is configured, and so is ignore_configured_endpoint_urls: remove one of them")
	}
	u, err := url.Parse(cmp.Or(named, awsEndpoint))
	if err != nil || !isServer(u) {
		return nil, errors.New("AWS_ENDPOINT_URL, or the profile's endpoint_url, must be like https://HOST or http://HOST:PORT")
	}
	return u, nil
}

func isServer(u *url.URL) bool {
	isHTTP := u.Scheme == "http" || u.Scheme == "https"
	return isHTTP && u.Host != "" && u.User == nil && strings.Trim(u.Path, "/") == ""
}

// namesServer reports whether a line of a profile has a URL, or gives an endpoint an address.
// The start page of single sign-on and the arguments of a program are no servers for S3.
func namesServer(line string) bool {
	return hasAddress.MatchString(line) && !isOtherAddress.MatchString(line)
}

var (
	hasAddress     = regexp.MustCompile(`(?i)^[^#;]*(https?://|endpoint[^#;]*[.:])`)
	isOtherAddress = regexp.MustCompile(`(?i)^\s*(sso_start_url|credential_process)\b`)
)

// checkAWSIsMeant fails unless it is safe to take AWS for the server. The SDK skips a key
// or a section that it does not know, so a misspelled server looks like none. AWS is
// therefore the default only if the files name no server at all.
func (s *settings) checkAWSIsMeant() error {
	for _, f := range []profileFile{s.configFile, s.credentialsFile} {
		lines := strings.Split(strings.NewReplacer("\r\n", "\n", "\r", "\n").Replace(string(f.text)), "\n")
		if i := slices.IndexFunc(lines, namesServer); i >= 0 {
			return fmt.Errorf("%s:%d names a server, but not for S3 in the profile %q: write `endpoint_url = URL` "+
				"below exactly [default] or [profile NAME], or choose AWS with AWS_ENDPOINT_URL_S3=%s",
				f.path, i+1, cmp.Or(s.env.SharedConfigProfile, "default"), awsEndpoint)
		}
	}
	if cmp.Or(s.env.UseFIPSEndpoint, s.profile.UseFIPSEndpoint) == aws.FIPSEndpointStateEnabled {
		return errors.New("use_fips_endpoint is set: name that endpoint in AWS_ENDPOINT_URL_S3")
	}
	return nil
}

func (s *settings) caBundle() string { return cmp.Or(s.env.CustomCABundle, s.profile.CustomCABundle) }

// dualStack is off by default, because a VPC's private DNS does not have those names.
func (s *settings) dualStack(endpoint *url.URL) bool {
	state := cmp.Or(s.env.UseDualStackEndpoint, s.profile.UseDualStackEndpoint)
	return state == aws.DualStackEndpointStateEnabled || strings.Contains(endpoint.Host, ".dualstack.")
}

// addressingStyle and encryption read the variables that the SDK does not know.
func addressingStyle() (minio.BucketLookupType, error) {
	switch os.Getenv("AWS_S3_ADDRESSING_STYLE") {
	case "", "auto":
		return minio.BucketLookupAuto, nil
	case "path":
		return minio.BucketLookupPath, nil
	case "virtual":
		return minio.BucketLookupDNS, nil
	}
	return 0, errors.New("AWS_S3_ADDRESSING_STYLE must be auto, path or virtual")
}

// encryption returns nil to leave it to the bucket.
func encryption() (sse encrypt.ServerSide, err error) {
	kind := os.Getenv("AWS_S3_SSE")
	key := os.Getenv("AWS_S3_SSE_KMS_KEY_ID")
	switch {
	case kind == "aws:kms", kind == "" && key != "":
		sse, err = encrypt.NewSSEKMS(key, nil)
	case kind == "AES256" && key == "":
		sse = encrypt.NewSSE()
	case kind != "":
		err = errors.New("AWS_S3_SSE must be AES256 or aws:kms, and only the latter takes AWS_S3_SSE_KMS_KEY_ID")
	}
	return sse, err
}
