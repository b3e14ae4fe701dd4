package dev

import (
	"bytes"
	"errors"
	"fmt"
	"os"
	"path/filepath"

	"github.com/metaetcd/metaetcd/cmd/metaetcd/internal/durable"
	"github.com/metaetcd/metaetcd/internal/cluster/configfile"
)

// header marks a file that a later run may replace, so it must never change.
const header = "# Written by `metaetcd dev`, which replaces this file when it starts again.\n"

// checkOutput fails if --write-config cannot work, or would destroy a file such as
// the configuration of a real meta cluster.
func (c *command) checkOutput() error {
	if c.output == "" {
		return nil
	}
	info, err := os.Lstat(c.output)
	switch {
	case errors.Is(err, os.ErrNotExist):
		_, err := os.Stat(filepath.Dir(c.output))
		return err
	case err != nil:
		return err
	case !info.Mode().IsRegular():
		return fmt.Errorf("%s is not a regular file", c.output)
	}
	text, err := os.ReadFile(c.output)
	if err == nil && len(text) > 0 && !bytes.HasPrefix(text, []byte(header)) {
		return fmt.Errorf("%s was not written by `metaetcd dev`: remove it, or name another file", c.output)
	}
	return err
}

// writeConfig writes the file of --write-config, if there is one. It appears whole,
// so that no reader sees a part of it.
func (c *command) writeConfig(running *etcds) error {
	if c.output == "" {
		return nil
	}
	given, err := c.settings.File()
	if err != nil {
		return err
	}
	file := given.OnlySettings()
	file.Coordinator.Endpoints = running.coordinator.Endpoints()
	for _, m := range running.members {
		file.Members = append(file.Members, configfile.Member{Name: m.Name, Endpoints: m.Client.Endpoints()})
	}
	text, err := file.Marshal()
	if err != nil {
		return err
	}
	return durable.Replace(c.output, func(f *os.File) error {
		_, err := f.WriteString(header + string(text))
		return err
	})
}
