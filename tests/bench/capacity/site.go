//go:build linux

package main

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"time"

	"github.com/metaetcd/metaetcd"
	"github.com/metaetcd/metaetcd/tests/internal/rig"
)

// site is a dataset, and the etcds and files that hold it.
type site struct {
	*options
	state
	name    string
	running map[string]*rig.Server // by the name of the server
}

// state is what a site keeps between runs.
type state struct {
	Data     dataset
	Bytes    int64
	Deployed bool
	Etcds    map[string]cluster
	Rules    []metaetcd.Rule

	Objects digest // of the dataset, as first listed
	Nodes   digest // of the writer's keys, at the end of the backup

	CompactAt time.Time // when the next compaction is due
	CompactTo int64     // its revision

	Replacing bool // the step replace has destroyed a member

	Done    []string // steps
	Results []*result
}

// openSite reads what an earlier run has left, if any has.
func (o *options) openSite(name string, keys int) (*site, error) {
	s := &site{options: o, name: name, running: map[string]*rig.Server{}}
	stored, err := os.ReadFile(s.path("state.json"))
	if errors.Is(err, fs.ErrNotExist) {
		s.state = state{Data: dataset(keys), Deployed: o.deployed, Etcds: map[string]cluster{}}
		s.Bytes = s.Data.bytes(func(string) bool { return true })
		return s, os.MkdirAll(s.path("temp"), 0o700)
	}
	if err == nil {
		err = json.Unmarshal(stored, &s.state)
	}
	if err == nil && (int(s.Data) != keys || s.Deployed != o.deployed) {
		err = fmt.Errorf("%s was begun with another -keys or -deployed", o.stateDir)
	}
	return s, err
}

func (s *site) path(name string) string { return filepath.Join(s.stateDir, s.name, name) }

func (s *site) saveState() error {
	stored, err := json.MarshalIndent(s.state, "", "  ")
	if err != nil {
		return err
	}
	if err := os.WriteFile(s.path("state.part"), stored, 0o600); err != nil {
		return err
	}
	return os.Rename(s.path("state.part"), s.path("state.json"))
}

// runSteps runs the chosen steps that are not done yet.
func (s *site) runSteps(ctx context.Context, steps []step) (err error) {
	defer func() {
		for _, server := range s.running {
			err = errors.Join(err, server.Stop())
		}
	}()
	for _, step := range steps {
		name := s.name + "/" + step.name
		if slices.Contains(s.Done, step.name) || !s.run.MatchString(name) {
			continue
		}
		if step.needs != "" && !slices.Contains(s.Done, step.needs) {
			return fmt.Errorf("%s needs %s/%s first", name, s.name, step.needs)
		}
		fmt.Println("==", time.Now().Format(time.TimeOnly), name)
		if err := step.run(s, ctx); err != nil {
			return fmt.Errorf("%s: %w", name, err)
		}
		s.Done = append(s.Done, step.name)
		if err := s.saveState(); err != nil {
			return err
		}
	}
	return nil
}
