package store

import (
	"fmt"
	"net/http"
	"testing"

	"github.com/stretchr/testify/require"
)

func TestKeepsDeleted(t *testing.T) {
	const expires = "<NoncurrentVersionExpiration><NoncurrentDays>1</NoncurrentDays></NoncurrentVersionExpiration>"
	const expiresCurrent = "<Expiration><Days>9</Days></Expiration>"
	rule := func(status, prefix, action string) string {
		return fmt.Sprintf("<Rule><Status>%s</Status><Filter><Prefix>%s</Prefix></Filter>%s</Rule>", status, prefix, action)
	}
	for _, c := range []struct {
		name, versioning string
		rules, refusal   string // one of them answers the request for the lifecycle
		want, fails      bool
	}{
		{name: "no versions"},
		{name: "no rules", versioning: "Enabled", refusal: "NoSuchLifecycleConfiguration", want: true},
		{name: "hidden rules", versioning: "Enabled", refusal: "AccessDenied", fails: true},
		{name: "a rule for all", versioning: "Enabled", rules: rule("Enabled", "", expires)},
		{name: "a rule for the prefix", versioning: "Enabled", rules: rule("Enabled", "some/", expires)},
		{name: "a rule for another prefix", versioning: "Enabled", rules: rule("Enabled", "other/", expires), want: true},
		{name: "a disabled rule", versioning: "Enabled", rules: rule("Disabled", "", expires), want: true},
		{name: "a rule for current versions", versioning: "Enabled", rules: rule("Enabled", "", expiresCurrent), want: true},
	} {
		t.Run(c.name, func(t *testing.T) {
			url := stubS3(t, func(w http.ResponseWriter, r *http.Request) {
				switch {
				case r.URL.Query().Has("versioning"):
					fmt.Fprintf(w, "<VersioningConfiguration><Status>%s</Status></VersioningConfiguration>", c.versioning)
				case c.refusal != "":
					w.WriteHeader(http.StatusNotFound)
					fmt.Fprintf(w, "<Error><Code>%s</Code></Error>", c.refusal)
				default:
					fmt.Fprintf(w, "<LifecycleConfiguration>%s</LifecycleConfiguration>", c.rules)
				}
			})
			keeps, err := KeepsDeleted(t.Context(), openAt(t, url))
			require.Equal(t, c.fails, err != nil, err)
			require.Equal(t, c.want, keeps)
		})
	}
}
