package connect

import (
	"bytes"
	"errors"
	"fmt"
	"io"
	"os"
	"strings"

	"go.yaml.in/yaml/v3"

	"github.com/metaetcd/metaetcd/cmd/metaetcd/internal/cli"
)

// File is the file named by --config. Flags and environment variables override
// it.
type File struct {
	Credentials `yaml:",inline"` // defaults for all clusters
	Coordinator Cluster          `yaml:"coordinator"`
	Members     []Member         `yaml:"members"`

	Segments  *int   `yaml:"segments"`
	Separator string `yaml:"separator"`
	Slots     int    `yaml:"slots"`

	// Serve holds flags of `metaetcd serve`, by name.
	Serve yaml.Node `yaml:"serve"`
}

// Credentials authenticate a client and a cluster to each other.
type Credentials struct {
	CACert string `yaml:"cacert"`
	Cert   string `yaml:"cert"`
	Key    string `yaml:"key"`
	User   string `yaml:"user"` // NAME:PASSWORD
}

// Cluster says how to connect to an etcd cluster.
type Cluster struct {
	Endpoints   []string         `yaml:"endpoints"`
	Credentials `yaml:",inline"` // override the defaults
}

// Member is a member's name and cluster.
type Member struct {
	Name    string `yaml:"name"`
	Cluster `yaml:",inline"`
}

// readFile parses a configuration file and rejects unknown fields.
func readFile(name string) (*File, error) {
	var f File
	text, err := os.ReadFile(name)
	if err != nil {
		return nil, cli.Usagef("--config: %w", err)
	}
	dec := yaml.NewDecoder(bytes.NewReader(text))
	dec.KnownFields(true)
	if err := dec.Decode(&f); err != nil && !errors.Is(err, io.EOF) { // an empty file is valid
		return nil, cli.Usagef("--config %s: %w", name, simplifyYAMLError(err))
	}
	return &f, nil
}

// simplifyYAMLError removes Go type names from an error of the yaml package.
func simplifyYAMLError(err error) error {
	wrong, ok := errors.AsType[*yaml.TypeError](err)
	if !ok {
		return errors.New(strings.TrimPrefix(err.Error(), "yaml: "))
	}
	lines := make([]string, len(wrong.Errors))
	for i, line := range wrong.Errors {
		lines[i], _, _ = strings.Cut(line, " in type ")
	}
	return fmt.Errorf("%s", strings.Join(lines, "; "))
}
