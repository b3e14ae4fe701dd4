package store

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"os/exec"
	"time"

	"github.com/google/shlex"
	"github.com/minio/minio-go/v7/pkg/credentials"
)

// processTimeout is how long a profile's credential_process may take.
const processTimeout = time.Minute

// processCredentials runs a profile's credential_process, as AWS's tools do. The S3
// library's own provider refuses a program without arguments, knows no quotes, and
// runs it for each request if its keys never end.
//
// Errors show neither its arguments nor its output, which may have secrets.
type processCredentials struct {
	credentials.Expiry
	argv    []string
	endless bool // the last keys have no expiration
}

func newProcessCredentials(line string) (*credentials.Credentials, error) {
	argv, err := shlex.Split(line)
	if err != nil || len(argv) == 0 {
		return nil, errors.New("the profile's credential_process is no command line: check its quotes")
	}
	return credentials.New(&processCredentials{argv: argv}), nil
}

// Retrieve implements credentials.Provider.
func (p *processCredentials) Retrieve() (credentials.Value, error) {
	ctx, cancel := context.WithTimeout(context.Background(), processTimeout)
	defer cancel()
	cmd := exec.CommandContext(ctx, p.argv[0], p.argv[1:]...)
	cmd.WaitDelay = time.Second // for a helper that it leaves running
	output, err := cmd.Output()
	if err != nil && !errors.Is(err, exec.ErrWaitDelay) {
		return credentials.Value{}, fmt.Errorf("the credential_process %s has failed; run it to see why: %w", p.argv[0], err)
	}
	var keys struct {
		AccessKeyID, SecretAccessKey, SessionToken string
		Expiration                                 time.Time
	}
	if json.Unmarshal(output, &keys) != nil || keys.AccessKeyID == "" || keys.SecretAccessKey == "" {
		return credentials.Value{}, fmt.Errorf("the credential_process %s has not printed JSON with AccessKeyId and SecretAccessKey", p.argv[0])
	}
	p.endless = keys.Expiration.IsZero()
	p.SetExpiration(keys.Expiration, credentials.DefaultExpiryWindow)
	return credentials.Value{
		AccessKeyID: keys.AccessKeyID, SecretAccessKey: keys.SecretAccessKey, SessionToken: keys.SessionToken,
		Expiration: keys.Expiration, SignerType: credentials.SignatureV4,
	}, nil
}

// RetrieveWithCredContext implements credentials.Provider.
func (p *processCredentials) RetrieveWithCredContext(*credentials.CredContext) (credentials.Value, error) {
	return p.Retrieve()
}

// IsExpired implements credentials.Provider.
func (p *processCredentials) IsExpired() bool { return !p.endless && p.Expiry.IsExpired() }
