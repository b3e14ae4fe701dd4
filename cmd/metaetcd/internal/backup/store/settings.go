package store

import (
	"cmp"
	"errors"
	"fmt"
	"io/fs"
	"net/http"
	"net/url"
	"os"
	"slices"
	"strings"

	"github.com/go-ini/ini"
	"github.com/minio/minio-go/v7"
	"github.com/minio/minio-go/v7/pkg/credentials"
	"github.com/minio/minio-go/v7/pkg/encrypt"

	"github.com/metaetcd/metaetcd/internal/cluster/configfile"
)

// settings say how to reach S3. As with AWS's tools, a variable goes before the
// profile's key of the same name.
type settings struct {
	endpoint   *url.URL
	region     string
	caBundle   string
	lookup     minio.BucketLookupType
	dualStack  bool // a VPC's private DNS does not have the dual-stack names
	encryption encrypt.ServerSide

	profile    []profileSection
	resembling []profileSection // also those with a misspelled name
}

// profileSection is the part of a profile that is in one file.
type profileSection struct {
	*ini.Section
	file *ini.File
	path string
}

func readSettings() (_ *settings, err error) {
	s := &settings{}
	if err := s.readProfile(); err != nil {
		return nil, err
	}
	if s.endpointOf("s3") == "" {
		if err := s.checkAWSIsMeant(); err != nil {
			return nil, err
		}
	}
	s.endpoint, err = url.Parse(cmp.Or(s.endpointOf("s3"), "https://s3.amazonaws.com"))
	if e := s.endpoint; err != nil || e.Scheme != "http" && e.Scheme != "https" || !isOnlyHost(e) {
		return nil, errors.New("AWS_ENDPOINT_URL, or the profile's endpoint_url, must be like https://HOST or http://HOST:PORT")
	}
	s.region = cmp.Or(os.Getenv("AWS_REGION"), os.Getenv("AWS_DEFAULT_REGION"), s.key("region"))
	s.caBundle = s.setting("ca_bundle")
	s.dualStack = strings.EqualFold(s.setting("use_dualstack_endpoint"), "true") || strings.Contains(s.endpoint.Host, ".dualstack.")
	switch cmp.Or(os.Getenv("AWS_S3_ADDRESSING_STYLE"), s.nested("s3", "addressing_style"), "auto") {
	case "auto":
	case "path":
		s.lookup = minio.BucketLookupPath
	case "virtual":
		s.lookup = minio.BucketLookupDNS
	default:
		return nil, errors.New("AWS_S3_ADDRESSING_STYLE, or the profile's addressing_style, must be auto, path or virtual")
	}
	switch kind, key := os.Getenv("AWS_S3_SSE"), os.Getenv("AWS_S3_SSE_KMS_KEY_ID"); {
	case kind == "aws:kms", kind == "" && key != "":
		s.encryption, err = encrypt.NewSSEKMS(key, nil)
	case kind == "AES256" && key == "":
		s.encryption = encrypt.NewSSE()
	case kind != "":
		err = errors.New("AWS_S3_SSE must be AES256 or aws:kms, and only the latter takes AWS_S3_SSE_KMS_KEY_ID")
	}
	return s, err
}

// checkAWSIsMeant fails if the profile may have been meant to name another server.
func (s *settings) checkAWSIsMeant() error {
	if s.lacksProfile() {
		return errNoProfile
	}
	for _, section := range s.resembling {
		if err := strayEndpoint(section.Section, section.path); err != nil {
			return err
		}
		name := unquoted(section.Key("services").String())
		if name == "" {
			continue
		}
		services, err := section.file.GetSection("services " + name)
		if err != nil {
			return fmt.Errorf("%s has no [services %s], so requests would go to AWS", section.path, name)
		}
		if err := strayEndpoint(services, section.path); err != nil {
			return err
		}
	}
	return nil
}

func isOnlyHost(u *url.URL) bool {
	return u.Host != "" && u.User == nil && strings.Trim(u.Path, "/") == ""
}

// readProfile finds the profile in the credentials file and in the config file.
func (s *settings) readProfile() error {
	name := cmp.Or(namedProfile(), "default")
	for _, source := range []struct {
		variable, path string
		sections       []string
	}{
		{"AWS_SHARED_CREDENTIALS_FILE", "~/.aws/credentials", []string{name}},
		{"AWS_CONFIG_FILE", "~/.aws/config", []string{"profile " + name, name}},
	} {
		path := configfile.ExpandHome(cmp.Or(os.Getenv(source.variable), source.path))
		file, err := loadProfiles(path)
		// A service may be denied the home directory, and have all it needs in variables.
		if errors.Is(err, fs.ErrNotExist) || errors.Is(err, fs.ErrPermission) && os.Getenv(source.variable) == "" {
			continue
		} else if err != nil {
			return err
		}
		for _, section := range file.Sections() {
			if resembles(section, name) {
				s.resembling = append(s.resembling, profileSection{section, file, path})
			}
		}
		for _, name := range source.sections {
			if section, err := file.GetSection(name); err == nil {
				s.profile = append(s.profile, profileSection{section, file, path})
			}
		}
	}
	return nil
}

// namedProfile returns the profile that a variable asks for, or "".
func namedProfile() string { return cmp.Or(os.Getenv("AWS_PROFILE"), os.Getenv("AWS_DEFAULT_PROFILE")) }

var errNoProfile = errors.New("AWS_PROFILE or AWS_DEFAULT_PROFILE names no profile of ~/.aws/credentials or ~/.aws/config")

// lacksProfile reports whether a profile was asked for, and not found.
func (s *settings) lacksProfile() bool { return len(s.profile) == 0 && namedProfile() != "" }

// key returns a key of the profile, without quotes around it.
func (s *settings) key(name string) (value string) {
	for _, section := range s.profile {
		value = cmp.Or(value, unquoted(section.Key(name).String()))
	}
	return value
}

// setting returns a key of the profile, or the variable that overrides it.
func (s *settings) setting(name string) string {
	return cmp.Or(os.Getenv("AWS_"+strings.ToUpper(name)), s.key(name))
}

// nested returns a key that is indented below the name of a service, in the profile
// or in the section that its key "services" names.
func (s *settings) nested(service, name string) string {
	for _, section := range s.profile {
		lines := section.Key(service).NestedValues()
		if services, err := section.file.GetSection("services " + s.key("services")); err == nil {
			lines = slices.Concat(services.Key(service).NestedValues(), lines)
		}
		for _, line := range lines {
			if key, value, _ := strings.Cut(line, "="); strings.EqualFold(strings.TrimSpace(key), name) {
				return unquoted(value)
			}
		}
	}
	return ""
}

// endpointOf returns the URL that is configured for a service, or "".
func (s *settings) endpointOf(service string) string {
	return cmp.Or(os.Getenv("AWS_ENDPOINT_URL_"+strings.ToUpper(service)), os.Getenv("AWS_ENDPOINT_URL"),
		s.nested(service, "endpoint_url"), s.key("endpoint_url"))
}

// credentials chooses one source of credentials, and sends no request. There is no
// default: a metadata service is asked only if a variable names it.
func (s *settings) credentials(client *http.Client) (*credentials.Credentials, error) {
	if keys, err := (&credentials.EnvAWS{}).Retrieve(); err == nil && keys.AccessKeyID != "" {
		return credentials.NewEnvAWS(), nil
	}
	for _, section := range s.profile {
		if line := section.Key("credential_process").String(); line != "" {
			return newProcessCredentials(line)
		}
		if section.Key("aws_access_key_id").String() != "" {
			return credentials.New(profileKeys{section.path, section.Name()}), nil
		}
	}
	if s.key("role_arn") != "" || s.key("sso_session") != "" || s.key("sso_start_url") != "" {
		return nil, errors.New("the profile gets its credentials from a role or from SSO: " +
			"use one whose credential_process is `aws configure export-credentials --profile NAME`")
	}
	role := &credentials.IAM{Client: client, Region: s.region}
	role.EKSIdentity.TokenFile = os.Getenv("AWS_WEB_IDENTITY_TOKEN_FILE")
	role.Container.CredentialsFullURI = os.Getenv("AWS_CONTAINER_CREDENTIALS_FULL_URI")
	role.Container.CredentialsRelativeURI = os.Getenv("AWS_CONTAINER_CREDENTIALS_RELATIVE_URI")
	switch instance := os.Getenv("AWS_EC2_METADATA_SERVICE_ENDPOINT"); {
	case s.lacksProfile():
		return nil, fmt.Errorf("there are no credentials for S3: %w", errNoProfile)
	case role.EKSIdentity.TokenFile != "":
		role.Endpoint = s.endpointOf("sts")
	case role.Container.CredentialsFullURI != "" || role.Container.CredentialsRelativeURI != "":
	case instance != "":
		role.Endpoint = instance
	default:
		return nil, errors.New("there are no credentials for S3: set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, " +
			"put them in ~/.aws/credentials, or give the pod an identity")
	}
	return credentials.New(role), nil
}
