package certificates

import (
	"crypto"
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/x509"
	"encoding/pem"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"

	"github.com/metaetcd/metaetcd/cmd/metaetcd/internal/durable"
	"github.com/metaetcd/metaetcd/cmd/metaetcd/internal/servicefile"
	"github.com/metaetcd/metaetcd/internal/pemfile"
)

// This file reads and writes PEM files.

const (
	publicMode fs.FileMode = 0o644
	secretMode fs.FileMode = 0o600
)

// keyPair is a private key, and its text in a file.
type keyPair struct {
	crypto.Signer
	text []byte
}

func newKey() (keyPair, error) {
	key, err := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	if err != nil {
		return keyPair{}, err
	}
	der, err := x509.MarshalPKCS8PrivateKey(key)
	return keyPair{key, pem.EncodeToMemory(&pem.Block{Type: "PRIVATE KEY", Bytes: der})}, err
}

// readKey returns the first key in a file.
func readKey(path string) (keyPair, error) {
	text, err := pemfile.Read(path)
	if err != nil {
		return keyPair{}, err
	}
	for block, rest := pem.Decode(text); block != nil; block, rest = pem.Decode(rest) {
		if key := parseKey(block.Bytes); key != nil {
			return keyPair{key, pem.EncodeToMemory(block)}, nil
		}
	}
	return keyPair{}, fmt.Errorf("%s holds no private key that is usable without a password", path)
}

// parseKey returns nil unless der is a key in one of the forms that crypto/tls reads.
func parseKey(der []byte) crypto.Signer {
	if key, err := x509.ParseECPrivateKey(der); err == nil {
		return key
	}
	if key, err := x509.ParsePKCS1PrivateKey(der); err == nil {
		return key
	}
	parsed, _ := x509.ParsePKCS8PrivateKey(der)
	key, _ := parsed.(crypto.Signer)
	return key
}

// readCertificates returns the valid certificates in a file, or none if there is no file.
func readCertificates(path string) ([]*x509.Certificate, error) {
	text, err := pemfile.Read(path)
	if errors.Is(err, fs.ErrNotExist) {
		return nil, nil
	}
	var all []*x509.Certificate
	for block, rest := pem.Decode(text); block != nil; block, rest = pem.Decode(rest) {
		if c, err := x509.ParseCertificate(block.Bytes); err == nil {
			all = append(all, c)
		}
	}
	return all, err
}

func encode(certificates ...*x509.Certificate) (text []byte) {
	for _, c := range certificates {
		text = append(text, pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: c.Raw})...)
	}
	return text
}

// changes collects what a command is to do to files, so that it does nothing if one of its checks fails.
type changes struct{ steps []func() error }

// write writes a file for the servers or their clients.
func (c *changes) write(path string, text []byte, mode fs.FileMode) {
	c.steps = append(c.steps, func() error { return servicefile.Write(path, text, mode) })
}

// writePrivate writes a file of a CA.
func (c *changes) writePrivate(path string, text []byte, mode fs.FileMode) {
	c.steps = append(c.steps, func() error { return servicefile.WritePrivate(path, text, mode) })
}

// copy copies a CA's file as it is when its turn comes. It does nothing if there is no such file.
func (c *changes) copy(from, to string, mode fs.FileMode) {
	c.steps = append(c.steps, func() error {
		text, err := os.ReadFile(from)
		if err != nil {
			return unlessMissing(err)
		}
		return servicefile.WritePrivate(to, text, mode)
	})
}

func (c *changes) remove(path string) {
	c.steps = append(c.steps, func() error { return durable.Remove(path) })
}

// apply makes the changes in their order.
func (c *changes) apply() error {
	for _, step := range c.steps {
		if err := step(); err != nil {
			return err
		}
	}
	return nil
}

func unlessMissing(err error) error {
	if errors.Is(err, fs.ErrNotExist) {
		return nil
	}
	return err
}

// absolute returns a form of path that is equal for equal files, unless they are links.
func absolute(path string) string {
	if full, err := filepath.Abs(path); err == nil {
		return full
	}
	return filepath.Clean(path)
}
