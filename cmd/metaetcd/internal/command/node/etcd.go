package node

import (
	"context"
	"fmt"
	"regexp"
	"slices"
	"strconv"

	"go.etcd.io/etcd/server/v3/etcdmain"

	"github.com/metaetcd/metaetcd/cmd/metaetcd/internal/command/node/child"
)

// This file finds the program that runs as etcd, and checks it.

// etcdWord is the first argument with which a node runs its own binary as etcd.
const etcdWord = "etcd"

// RunIfEtcd becomes etcd, and does not return, if args is the command line with
// which a node starts one. Call it before anything handles signals or flags.
func RunIfEtcd(args []string) {
	if len(args) > 1 && args[1] == etcdWord {
		etcdmain.Main(args[1:])
	}
}

var etcdVersion = regexp.MustCompile(`etcd Version: (\d+)\.(\d+)`)

// checkEtcd lets etcd parse its flags, and checks its version.
func checkEtcd(ctx context.Context, program, flags []string) error {
	output, err := child.Try(ctx, slices.Concat(program, []string{"--version"}))
	if err != nil {
		return fmt.Errorf("--etcd: %w", err)
	}
	var major, minor int
	if version := etcdVersion.FindStringSubmatch(output); version != nil {
		major, _ = strconv.Atoi(version[1])
		minor, _ = strconv.Atoi(version[2])
	}
	if major < 3 || major == 3 && minor < 6 {
		return fmt.Errorf("--etcd: %s is not etcd 3.6 or later", program[0])
	}
	if _, err := child.Try(ctx, slices.Concat(program, flags, []string{"--version"})); err != nil {
		return fmt.Errorf("etcd-flags: %w", err)
	}
	return nil
}
