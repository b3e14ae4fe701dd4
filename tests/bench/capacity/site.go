//go:build linux

package main

import (
	"context"
	"crypto/rand"
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"maps"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"github.com/metaetcd/metaetcd"
	"github.com/metaetcd/metaetcd/internal/syncutil"
	"github.com/metaetcd/metaetcd/tests/internal/rig"
)

const (
	coordinator = "coordinator"
	// anyPort is on a loopback address of its own. So no outgoing connection takes
	// the port of an etcd while that is stopped.
	anyPort = "127.0.0.73:0"
)

// site is a dataset, and the etcds and files that hold it.
type site struct {
	*options
	state
	name    string
	running map[string]*rig.Server
}

// state is what a site keeps between runs.
type state struct {
	Data  dataset
	Bytes int64
	Etcds map[string]rig.ServerConfig
	Rules []metaetcd.Rule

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
		s.state = state{Data: dataset(keys), Etcds: map[string]rig.ServerConfig{}}
		s.Bytes = s.Data.bytes(func(string) bool { return true })
		return s, os.MkdirAll(s.path("temp"), 0o700)
	}
	if err == nil {
		err = json.Unmarshal(stored, &s.state)
	}
	if err == nil && int(s.Data) != keys {
		err = fmt.Errorf("%s was begun with another -keys", o.stateDir)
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

// plan adds an empty etcd, which start then starts.
func (s *site) plan(name, listen, cgroup string) {
	// The directory decides the cluster ID, which must be new.
	s.Etcds[name] = rig.ServerConfig{Name: name, Dir: s.path(name + "-" + rand.Text()[:8]), Listen: listen, Cgroup: cgroup}
}

// start starts the etcds that are not running.
func (s *site) start() error {
	stopped := slices.DeleteFunc(slices.Collect(maps.Values(s.Etcds)), func(cfg rig.ServerConfig) bool { return s.running[cfg.Name] != nil })
	servers := make([]*rig.Server, len(stopped))
	err := syncutil.FanOutAll(len(stopped), func(i int) (err error) {
		servers[i], err = rig.Process(stopped[i])
		return err
	})
	for i, cfg := range stopped {
		if servers[i] != nil {
			cfg.Listen = servers[i].Endpoint
			s.Etcds[cfg.Name] = cfg
			s.running[cfg.Name] = servers[i]
		}
	}
	return errors.Join(err, s.saveState())
}

// destroy stops an etcd, and deletes its data.
func (s *site) destroy(name string) (err error) {
	if server := s.running[name]; server != nil {
		err = server.Stop()
	}
	err = errors.Join(err, os.RemoveAll(s.Etcds[name].Dir))
	delete(s.running, name)
	delete(s.Etcds, name)
	return err
}

func (s *site) destroyAll() (err error) {
	for name := range s.Etcds {
		err = errors.Join(err, s.destroy(name))
	}
	s.CompactTo = 0
	return err
}

// startEmpty replaces all etcds with empty ones for a meta cluster. Unless group
// is nil, it gives each member a control group.
func (s *site) startEmpty(members int, rules []metaetcd.Rule, group func(name string) (string, error)) (err error) {
	if err := s.destroyAll(); err != nil {
		return err
	}
	s.Rules = rules
	s.plan(coordinator, anyPort, "")
	for _, name := range rig.MemberNames(members) {
		var cgroup string
		if group != nil {
			if cgroup, err = group(name); err != nil {
				return err
			}
		}
		s.plan(name, anyPort, cgroup)
	}
	return s.start()
}

// target returns the etcds that clients are configured with. They learn of the
// added member from the topology.
func (s *site) target() rig.Target {
	t := rig.Target{Coordinator: s.Etcds[coordinator].Listen, Placement: s.Rules}
	for _, name := range slices.Sorted(maps.Keys(s.Etcds)) {
		if name != coordinator && name != addedMember {
			t.Members = append(t.Members, rig.Address{Name: name, Endpoint: s.Etcds[name].Listen})
		}
	}
	return t
}

// writeConfig writes the file for --config, and returns its path.
func (s *site) writeConfig() (string, error) {
	t := s.target()
	text := fmt.Appendf(nil, "coordinator: {endpoints: [http://%s]}\nmembers:\n", t.Coordinator)
	for _, m := range t.Members {
		text = fmt.Appendf(text, "  - {name: %s, endpoints: [http://%s]}\n", m.Name, m.Endpoint)
	}
	if len(t.Placement) > 0 {
		text = append(text, "placement:\n"...)
	}
	for _, r := range t.Placement {
		text = fmt.Appendf(text, "  - {prefix: %s, members: [%s], segments: %d}\n", r.Prefix, strings.Join(r.Members, ", "), r.Segments)
	}
	path := s.path("metaetcd.yaml")
	return path, os.WriteFile(path, text, 0o600)
}
