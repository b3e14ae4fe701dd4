// Package pemfile reads PEM certificates and keys, and tolerates the flaws that
// editors and shells introduce into such files.
//
// encoding/pem silently skips a block that does not begin its line. So a byte order
// mark hides the first CA of a bundle, and `cat a.crt b.crt` hides both if a.crt lacks
// its last newline.
package pemfile

import (
	"bytes"
	"crypto/tls"
	"crypto/x509"
	"encoding/pem"
	"fmt"
	"os"
	"strings"

	"github.com/metaetcd/metaetcd/internal/textfile"
)

// joints repairs the places where files have been concatenated.
var joints = strings.NewReplacer("\ufeff", "\n", "----------BEGIN", "-----\n-----BEGIN")

// Read returns the text of a file for encoding/pem. The file may be UTF-16 with a
// byte order mark.
func Read(path string) ([]byte, error) {
	raw, err := os.ReadFile(path)
	if err != nil {
		return nil, err
	}
	return normalize(raw), nil
}

func normalize(raw []byte) []byte {
	return []byte(joints.Replace(string(textfile.Decode(raw))))
}

// Pool returns the certificates in a file, or nil if path is empty.
func Pool(path string) (*x509.CertPool, error) {
	if path == "" {
		return nil, nil
	}
	text, err := Read(path)
	if err != nil {
		return nil, err
	}
	pool := x509.NewCertPool()
	for block, rest := pem.Decode(text); block != nil; block, rest = pem.Decode(rest) {
		certificate, err := x509.ParseCertificate(block.Bytes)
		if err != nil {
			return nil, err
		}
		pool.AddCert(certificate)
	}
	return pool, nil
}

// KeyPair is tls.LoadX509KeyPair with Read.
func KeyPair(certPath, keyPath string) (tls.Certificate, error) {
	certificate, err := Read(certPath)
	if err != nil {
		return tls.Certificate{}, err
	}
	key, err := Read(keyPath)
	if err != nil {
		return tls.Certificate{}, err
	}
	return tls.X509KeyPair(certificate, key)
}

// CheckPlain names the first of some files that etcd's own code may misread. It
// ignores files that cannot be opened, which that code reports.
func CheckPlain(paths ...string) error {
	for _, path := range paths {
		if raw, _ := os.ReadFile(path); !bytes.Equal(raw, normalize(raw)) {
			return fmt.Errorf("%s has a byte order mark, or two blocks on one line: save it as ASCII, with each -----BEGIN on a new line", path)
		}
	}
	return nil
}
