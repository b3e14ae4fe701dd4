package store

import (
	"cmp"
	"context"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"net/http"
	"net/url"
	"os"
	"regexp"
	"strings"

	"github.com/minio/minio-go/v7"
	"github.com/minio/minio-go/v7/pkg/credentials"
	"github.com/minio/minio-go/v7/pkg/s3utils"

	"github.com/metaetcd/metaetcd/cmd/metaetcd/internal/cli"
)

// bucket is a Store below a prefix of an S3 bucket. It needs no conditional
// writes, which many servers lack.
type bucket struct {
	client *minio.Client
	name   string
	prefix string // empty, or ends with a slash
}

// attempts limits the library's retries, so that a failure soon reaches the log
// and the metrics.
const attempts = 3

// ErrCredentials rejects a location with an @, without repeating it.
var ErrCredentials = cli.Usagef("an s3:// URL takes no credentials: set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY")

// openBucket takes BUCKET/PREFIX, and all other settings from the environment
// variables and the credentials file of AWS's tools.
func openBucket(location string) (Store, error) {
	if strings.Contains(location, "@") {
		return nil, ErrCredentials
	}
	b := &bucket{}
	b.name, b.prefix, _ = strings.Cut(location, "/")
	if err := s3utils.CheckValidBucketNameStrict(b.name); err != nil {
		return nil, cli.Usagef("want s3://BUCKET/PREFIX, with the server in AWS_ENDPOINT_URL: %w", err)
	}
	if b.prefix = strings.Trim(b.prefix, "/"); b.prefix != "" {
		b.prefix += "/"
	}
	endpoint, err := url.Parse(
		cmp.Or(os.Getenv("AWS_ENDPOINT_URL_S3"), os.Getenv("AWS_ENDPOINT_URL"), "https://s3.amazonaws.com"))
	if err != nil || endpoint.Scheme != "http" && endpoint.Scheme != "https" ||
		endpoint.Host == "" || endpoint.User != nil || strings.Trim(endpoint.Path, "/") != "" {
		return nil, errors.New("AWS_ENDPOINT_URL must be like https://HOST or http://HOST:PORT")
	}
	secure := endpoint.Scheme == "https"
	transport, err := newTransport(secure)
	if err != nil {
		return nil, err
	}
	keys := credentials.NewChainCredentials(
		[]credentials.Provider{&credentials.EnvAWS{}, &credentials.FileAWSCredentials{}})
	if found, err := keys.GetWithContext(nil); err != nil || found.AccessKeyID == "" {
		return nil, errors.New("there are no credentials for S3: set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, " +
			"or put them in ~/.aws/credentials")
	}
	b.client, err = minio.New(endpoint.Host, &minio.Options{
		Creds:      keys,
		Secure:     secure,
		Transport:  transport,
		Region:     cmp.Or(os.Getenv("AWS_REGION"), os.Getenv("AWS_DEFAULT_REGION")),
		MaxRetries: attempts,
	})
	if err != nil {
		return nil, fmt.Errorf("AWS_ENDPOINT_URL: %w", err)
	}
	return b, nil
}

func newTransport(secure bool) (*http.Transport, error) {
	transport, err := minio.DefaultTransport(secure)
	file := os.Getenv("AWS_CA_BUNDLE")
	if err != nil || file == "" {
		return transport, err
	}
	bundle, err := os.ReadFile(file)
	if err != nil {
		return nil, fmt.Errorf("AWS_CA_BUNDLE: %w", err)
	}
	transport.TLSClientConfig = &tls.Config{RootCAs: x509.NewCertPool(), MinVersion: tls.VersionTLS12}
	if !transport.TLSClientConfig.RootCAs.AppendCertsFromPEM(bundle) {
		return nil, fmt.Errorf("AWS_CA_BUNDLE: %s has no certificate", file)
	}
	return transport, nil
}

// String implements Store.
func (b *bucket) String() string { return strings.TrimSuffix("s3://"+b.name+"/"+b.prefix, "/") }

// List implements Store.
func (b *bucket) List(ctx context.Context, dirs *regexp.Regexp) ([]File, error) {
	var files []File
	all := minio.ListObjectsOptions{Prefix: b.prefix, Recursive: true}
	for object := range b.client.ListObjectsIter(ctx, b.name, all) {
		if object.Err != nil {
			return nil, b.failed("list", "", object.Err)
		}
		name := strings.TrimPrefix(object.Key, b.prefix)
		if dir, _, _ := strings.Cut(name, "/"); strings.Count(name, "/") == 1 && dirs.MatchString(dir) {
			files = append(files, File{Name: name, Size: object.Size})
		}
	}
	return files, ctx.Err() // the iterator may just stop
}

// Open implements Store.
func (b *bucket) Open(ctx context.Context, name string) (io.ReadCloser, error) {
	body, _, _, err := minio.Core{Client: b.client}.GetObject(ctx, b.name, b.prefix+name, minio.GetObjectOptions{})
	return body, b.failed("get", name, err)
}

// Put implements Store.
func (b *bucket) Put(ctx context.Context, name string, content *io.SectionReader) error {
	_, err := b.client.PutObject(ctx, b.name, b.prefix+name, io.NewSectionReader(content, 0, content.Size()),
		content.Size(), minio.PutObjectOptions{})
	return b.failed("put", name, err)
}

// Delete implements Store.
func (b *bucket) Delete(ctx context.Context, name string) error {
	err := b.failed("delete", name, b.client.RemoveObject(ctx, b.name, b.prefix+name, minio.RemoveObjectOptions{}))
	if errors.Is(err, fs.ErrNotExist) {
		return nil
	}
	return err
}

// failed gives an error the form that a directory's would have.
func (b *bucket) failed(op, name string, err error) error {
	switch response := minio.ToErrorResponse(err); {
	case err == nil:
		return nil
	case response.Code == minio.NoSuchKey:
		err = fs.ErrNotExist
	case response.Code == minio.AccessDenied:
		err = fs.ErrPermission
	}
	return &fs.PathError{Op: op, Path: b.String() + "/" + name, Err: err}
}
