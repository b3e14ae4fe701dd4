//go:build unix

package store

import (
	"fmt"
	"net/http"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
)

func TestCredentialProcess(t *testing.T) {
	signed := make(chan string, 2)
	url := stubS3(t, func(_ http.ResponseWriter, r *http.Request) { signed <- r.Header.Get("Authorization") })
	// The program prints its first argument as the key's ID, and its second as the expiration.
	const script = `#!/bin/sh
echo >> "$0.runs"
test "$1" = fail && echo secret && exit 3
test "$1" = babble && echo secret && exit
echo '{"Version": 1, "AccessKeyId": "'${1:-plain}'", "SecretAccessKey": "secret"'${2:+', "Expiration": "'$2'"'}'}'
`
	for _, c := range []struct {
		name, program, line string
		key                 string // that signs, or else
		failure             string
		runs                int // for two requests
	}{
		{name: "no arguments", program: "keys", line: `%s`, key: "plain", runs: 1},
		{name: "a path with a space", program: "my keys", line: `"%s" quoted`, key: "quoted", runs: 1},
		{name: "keys that last", program: "keys", line: `%s lasting 2100-01-01T00:00:00Z`, key: "lasting", runs: 1},
		{name: "keys that have ended", program: "keys", line: `%s ended 2000-01-01T00:00:00Z`, key: "ended", runs: 2},
		{name: "a failure", program: "keys", line: `%s fail secret`, failure: "run it to see why"},
		{name: "other output", program: "keys", line: `%s babble`, failure: "run it to see why"},
	} {
		t.Run(c.name, func(t *testing.T) {
			program := filepath.Join(t.TempDir(), c.program)
			require.NoError(t, os.WriteFile(program, []byte(script), 0o700))
			setenv(t, "AWS_ACCESS_KEY_ID", "", "AWS_PROFILE", "p",
				"AWS_CONFIG_FILE", tempFile(t, "[profile p]\ncredential_process = "+fmt.Sprintf(c.line, program)+"\n"))
			s := openAt(t, url)
			if c.failure != "" {
				err := put(t, s)
				require.ErrorContains(t, err, c.failure)
				require.NotContains(t, err.Error(), "secret")
				return
			}
			for range 2 {
				require.NoError(t, put(t, s))
				require.Contains(t, <-signed, "Credential="+c.key+"/")
			}
			runs, err := os.ReadFile(program + ".runs")
			require.NoError(t, err)
			require.Equal(t, c.runs, strings.Count(string(runs), "\n"))
		})
	}
}
