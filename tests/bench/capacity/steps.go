//go:build linux

package main

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"golang.org/x/sync/errgroup"

	"github.com/metaetcd/metaetcd"
	"github.com/metaetcd/metaetcd/internal/syncutil"
)

// step is the unit that a later run repeats if it was interrupted.
type step struct {
	name  string
	needs string // an earlier step
	run   func(*site, context.Context) error
}

var (
	steps = []step{
		{"load", "", (*site).load},
		{"list", "load", (*site).list},
		{"backup", "list", (*site).backUp},
		{"add", "list", (*site).add},
		{"replace", "backup", (*site).replace},
		{"check", "list", (*site).check},
		{"restore", "backup", (*site).restore},
		{"save", "list", (*site).save},
		{"etcdutl", "save", (*site).restoreWithEtcdutl},
		{"import", "save", (*site).importFile},
		{"plain", "", (*site).measurePlain},
	}
	// smallSteps run with a tenth of the keys, because slow disks would take too long for all.
	smallSteps = []step{
		{"load", "", (*site).load},
		{"list", "load", (*site).list},
		{"save", "list", (*site).save},
		{"throttled", "save", (*site).importThrottled},
	}
)

const (
	addedMember    = "member-added"
	replacedMember = "member-2"

	// These name the results of measurePlain.
	plainLoad = "load, plain etcd"
	plainList = "list, plain etcd"
	// maxPlainBytes of data fit into one etcd's quota.
	maxPlainBytes = 6e9
)

// usualRules give leases and events a member each, and spread pods by namespace.
// All other keys are spread one by one.
var usualRules = []metaetcd.Rule{
	{Prefix: leases, Members: []string{"member-0"}},
	{Prefix: events, Members: []string{"member-1"}},
	{Prefix: pods, Segments: 4},
}

// inUse measures an operation beside the writer and the compactions.
func (s *site) inUse(ctx context.Context, name string, operation func(context.Context, *client, *result) error) error {
	return s.withClient(ctx, func(c *client) error {
		return s.measured(ctx, name, func(ctx context.Context, r *result) error {
			return s.underLoad(ctx, c, r, "", func(ctx context.Context) error { return operation(ctx, c, r) })
		})
	})
}

func (s *site) load(ctx context.Context) error {
	if err := s.startEmpty(s.members, usualRules, nil); err != nil {
		return err
	}
	return s.inUse(ctx, "load", func(ctx context.Context, c *client, _ *result) error { return s.Data.fill(ctx, c.Side, s.perRequest) })
}

// measurePlain shows what it costs one etcd to write and to list the same keys.
func (s *site) measurePlain(ctx context.Context) error {
	if s.Bytes > maxPlainBytes {
		fmt.Println("not measured: the data does not fit into one etcd")
		return nil
	}
	if err := errors.Join(s.destroyAll(), s.plan(plainEtcd, "")); err != nil {
		return err
	}
	err := s.withClient(ctx, func(c *client) error {
		err := s.measured(ctx, plainLoad, func(ctx context.Context, _ *result) error { return s.Data.fill(ctx, c.Side, s.perRequest) })
		if err != nil {
			return err
		}
		if _, err := s.Data.digest(ctx, c); err != nil { // fills the page cache, as in list
			return err
		}
		return s.measured(ctx, plainList, func(ctx context.Context, _ *result) error {
			_, err := s.Data.digest(ctx, c)
			return err
		})
	})
	if err != nil {
		return err
	}
	return s.destroyAll()
}

// list lists everything twice. After a long load, the oldest pages may have left the
// page cache, so only the second list has the same conditions as the plain etcd's.
func (s *site) list(ctx context.Context) error {
	all := func(ctx context.Context, c *client, _ *result) (err error) {
		if s.Objects, err = s.Data.digest(ctx, c); err != nil {
			return err
		}
		if s.Objects.Keys != int64(s.Data) || s.Objects.Bytes != s.Bytes {
			return fmt.Errorf("listed %+v, but loaded %d keys of %d bytes", s.Objects, s.Data, s.Bytes)
		}
		return nil
	}
	if err := s.inUse(ctx, "first list", all); err != nil {
		return err
	}
	return s.inUse(ctx, "list", all)
}

// compare fails unless the objects are as they were first listed.
func (s *site) compare(ctx context.Context) error {
	return s.withClient(ctx, func(c *client) error {
		got, err := s.Data.digest(ctx, c)
		if err != nil {
			return err
		}
		if got != s.Objects {
			return fmt.Errorf("the objects were %+v, and are %+v", s.Objects, got)
		}
		fmt.Printf("the hash of %d objects is still %x\n", got.Keys, got.Hash)
		return nil
	})
}

// backUp runs a continuous backup until it has its first snapshot. The writer
// stops first, so the backup must have its last put.
func (s *site) backUp(ctx context.Context) error {
	if err := os.RemoveAll(s.path("backup")); err != nil {
		return err
	}
	return s.withClient(ctx, func(c *client) error {
		err := s.measured(ctx, "backup", func(ctx context.Context, r *result) error {
			g, ctx := errgroup.WithContext(ctx)
			stop := make(chan struct{})
			g.Go(func() error { return s.command(ctx, r, stop, "backup", "run", "--to", s.path("backup")) })
			g.Go(func() error {
				defer close(stop)
				return s.underLoad(ctx, c, r, "", s.awaitSnapshot)
			})
			return g.Wait()
		})
		if err != nil {
			return err
		}
		s.Nodes = digest{}
		return s.Nodes.list(ctx, c, nodes)
	})
}

func (s *site) awaitSnapshot(ctx context.Context) error {
	for {
		if found, err := filepath.Glob(s.path("backup/*/*.snapshot")); err != nil || len(found) > 0 {
			return err
		}
		if err := syncutil.Pause(ctx, commandInterval); err != nil {
			return err
		}
	}
}

// add adds a member. Meanwhile it keeps reading the first page of a resource, and
// all pages of a part of that.
func (s *site) add(ctx context.Context) error {
	const readInterval = 4 * time.Second
	if _, begun := s.Etcds[addedMember]; !begun {
		if err := s.plan(addedMember, ""); err != nil {
			return err
		}
	}
	return s.inUse(ctx, "add", func(ctx context.Context, c *client, r *result) error {
		usualPage, usualList, err := c.listBytes(ctx)
		if err != nil {
			return err
		}
		r.Read -= usualPage + usualList // They are not the move's.
		read := func(ctx context.Context) error {
			page, list, err := c.listBytes(ctx)
			r.ListCost = max(r.ListCost, float64(list)/float64(usualList))
			r.Read -= page + list
			return err
		}
		return beside(ctx, readInterval, read, func(ctx context.Context) error {
			return s.command(ctx, r, nil, "member", "add", addedMember+"="+s.Etcds[addedMember].endpoints())
		})
	})
}

// listBytes returns how much the members send for the first page of all ConfigMaps,
// and for all pages of those in ten namespaces.
func (c *client) listBytes(ctx context.Context) (page, list int64, err error) {
	const tenNamespaces = configMaps + "team-0000"
	before := c.received.Load()
	if _, err := c.Get(ctx, configMaps, clientv3.WithPrefix(), clientv3.WithLimit(pageKeys)); err != nil {
		return 0, 0, err
	}
	between := c.received.Load()
	err = new(digest).list(ctx, c, tenNamespaces)
	return between - before, c.received.Load() - between, err
}

// replace destroys a member, and loads its keys from the backup.
func (s *site) replace(ctx context.Context) error {
	args := []string{"member", "replace", replacedMember, "--yes", "--from", s.path("backup")}
	if slices.Contains(s.Done, "restore") { // -run has changed the order, and an import makes another meta cluster.
		args = append(args, "--skip-origin-check")
	}
	if s.Replacing { // No client can open the meta cluster before it is whole again.
		if err := s.loseMember(); err != nil {
			return err
		}
		if err := s.command(ctx, &result{}, nil, args...); err != nil {
			return err
		}
	}
	return s.withClient(ctx, func(c *client) error {
		size := s.Data.bytes(func(key string) bool { return c.Meta.MembersOf(key)[0] == replacedMember })
		if err := s.loseMember(); err != nil {
			return err
		}
		return s.measured(ctx, "replace", func(ctx context.Context, r *result) error {
			r.MemberBytes = size
			return s.underLoad(ctx, c, r, replacedMember, func(ctx context.Context) error { return s.command(ctx, r, nil, args...) })
		})
	})
}

// loseMember puts an empty etcd at the addresses of replacedMember.
func (s *site) loseMember() error {
	lost := s.Etcds[replacedMember]
	if err := errors.Join(s.destroy(replacedMember), s.plan(replacedMember, "")); err != nil {
		return err
	}
	s.Replacing = true
	for i, server := range lost {
		s.Etcds[replacedMember][i].Listen = server.Listen
	}
	return s.start()
}

func (s *site) check(ctx context.Context) error {
	err := s.inUse(ctx, "check", func(ctx context.Context, _ *client, r *result) error { return s.command(ctx, r, nil, "check") })
	if err != nil {
		return err
	}
	return s.compare(ctx)
}

// save saves a snapshot. Its temporary space includes the file.
func (s *site) save(ctx context.Context) error {
	file := s.path("temp/" + snapshotFile)
	err := s.inUse(ctx, "save", func(ctx context.Context, _ *client, r *result) error {
		return s.command(ctx, r, nil, "snapshot", "save", file)
	})
	if err != nil {
		return err
	}
	return os.Rename(file, s.path(snapshotFile))
}
