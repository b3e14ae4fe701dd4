//go:build linux

package main

import (
	"context"
	"errors"
	"fmt"
	"time"

	etcdutl "go.etcd.io/etcd/etcdutl/v3/snapshot"
	"go.uber.org/zap"

	"github.com/metaetcd/metaetcd"
	"github.com/metaetcd/metaetcd/internal/syncutil"
	"github.com/metaetcd/metaetcd/tests/internal/rig"
	"github.com/metaetcd/metaetcd/tests/internal/throttle"
)

const snapshotFile = "snapshot.db"

// importFrom imports one of the site's backups, and compares the hashes.
func (s *site) importFrom(ctx context.Context, name, backup string) error {
	err := s.measured(ctx, name, func(ctx context.Context, r *result) error {
		return s.command(ctx, r, nil, "import", "--from", s.path(backup))
	})
	if err != nil {
		return err
	}
	return s.compare(ctx)
}

// restore destroys all etcds, and imports the continuous backup.
func (s *site) restore(ctx context.Context) error {
	if err := s.startEmpty(s.members, usualRules, nil); err != nil {
		return err
	}
	if err := s.importFrom(ctx, "restore", "backup"); err != nil {
		return err
	}
	return s.withClient(ctx, func(c *client) error {
		var got digest
		if err := got.list(ctx, c, nodes); err != nil || got == s.Nodes {
			return err
		}
		return fmt.Errorf("the writer's keys were %+v, and are %+v", s.Nodes, got)
	})
}

// importFile destroys all etcds, and imports the snapshot.
func (s *site) importFile(ctx context.Context) error {
	if err := s.startEmpty(s.members, usualRules, nil); err != nil {
		return err
	}
	return s.importFrom(ctx, "import", snapshotFile)
}

// restoreWithEtcdutl destroys all etcds, and turns the snapshot into a plain one.
func (s *site) restoreWithEtcdutl(ctx context.Context) error {
	if s.Bytes > maxPlainBytes {
		fmt.Println("not measured: the data does not fit into one etcd")
		return nil
	}
	if err := errors.Join(s.destroyAll(), s.plan(plainEtcd, "")); err != nil {
		return err
	}
	servers := s.Etcds[plainEtcd]
	before, err := s.totals()
	if err := errors.Join(err, s.saveState()); err != nil {
		return err
	}
	begun := time.Now()
	if err := syncutil.FanOutAll(len(servers), func(i int) error { return s.restoreServer(servers[i]) }); err != nil {
		return err
	}
	if err := s.start(); err != nil {
		return err
	}
	after, err := s.totals()
	if err != nil {
		return err
	}
	s.record(&result{
		Name: "etcdutl", Wall: time.Since(begun), CPU: after.ownCPU - before.ownCPU,
		ServerCPU: after.serverCPU, ServerMemory: anonymousMemory(s.running[servers[0].Name].PID),
	})
	return s.compare(ctx)
}

func (s *site) restoreServer(server rig.ServerConfig) error {
	peer := "http://127.0.0.1:0" // as the rig has it
	peers := server.Name + "=" + peer
	if server.Replica != nil {
		peer, peers = "https://"+server.Replica.Peer, server.Replica.Cluster
	}
	return etcdutl.NewV3(zap.NewNop()).Restore(etcdutl.RestoreConfig{
		SnapshotPath: s.path(snapshotFile), Name: server.Name, OutputDataDir: server.Dir,
		PeerURLs: []string{peer}, InitialCluster: peers, InitialClusterToken: plainEtcd,
	})
}

// throttledName names the result of an import into members with slow disks.
func throttledName(members int) string { return fmt.Sprintf("import, %d throttled", members) }

// importThrottled imports the snapshot into one member with a slow disk, and into
// three. Each resource is on one member, so that an import in key order would use
// one disk at a time.
func (s *site) importThrottled(ctx context.Context) error {
	disks, err := throttle.New(s.stateDir, throttle.Limits{Bytes: 10e6})
	if errors.Is(err, throttle.ErrUnavailable) {
		fmt.Println("not measured:", err)
		return nil
	} else if err != nil {
		return err
	}
	for _, members := range []int{1, 3} {
		var rules []metaetcd.Rule
		for i, prefix := range []string{"/registry/", pods, secrets} {
			rules = append(rules, metaetcd.Rule{Prefix: prefix, Members: []string{rig.MemberNames(members)[i%members]}})
		}
		err := s.startEmpty(members, rules, disks.Group)
		if err == nil {
			err = s.importFrom(ctx, throttledName(members), snapshotFile)
		}
		if err := errors.Join(err, disks.Lift(), s.destroyAll(), disks.Remove()); err != nil {
			return err
		}
	}
	return nil
}
