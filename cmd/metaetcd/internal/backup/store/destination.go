package store

import (
	"cmp"
	"os"
	"strings"
)

// Destination says where the requests for a bucket go. It has no secrets.
type Destination struct {
	Endpoint string
	Profile  string // empty if the files have no profile of the chosen name
	// Ignored names the settings that are set, and that would make AWS's tools use
	// another server or other credentials. They have no effect here.
	Ignored []string
}

// DestinationOf returns the destination of a bucket. ok is false for a directory.
func DestinationOf(s Store) (_ Destination, ok bool) {
	b, ok := s.(*bucket)
	if !ok {
		return Destination{}, false
	}
	return b.destination, true
}

func (s *settings) destination() Destination {
	d := Destination{Endpoint: s.endpoint.Scheme + "://" + s.endpoint.Host}
	if len(s.profile) > 0 {
		d.Profile = cmp.Or(namedProfile(), "default")
	}
	for _, name := range []string{"use_fips_endpoint", "ignore_configured_endpoint_urls"} {
		if strings.EqualFold(s.setting(name), "true") {
			d.Ignored = append(d.Ignored, name)
		}
	}
	if s.key("role_arn") != "" { // The profile's keys sign the requests themselves.
		d.Ignored = append(d.Ignored, "role_arn")
	}
	if other := os.Getenv("AWS_DEFAULT_PROFILE"); other != "" && other != namedProfile() {
		d.Ignored = append(d.Ignored, "AWS_DEFAULT_PROFILE")
	}
	return d
}
