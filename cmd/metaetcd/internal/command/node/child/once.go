package child

import (
	"bytes"
	"context"
	"fmt"
	"os/exec"
	"time"
)

// This file has the programs that run only once.

// Try runs a program to its end. The error has the first line of its output.
func Try(ctx context.Context, argv []string) (string, error) {
	cmd := exec.CommandContext(ctx, argv[0], argv[1:]...)
	cmd.Env = Environment()
	output, err := cmd.CombinedOutput()
	if first, _, _ := bytes.Cut(output, []byte("\n")); err != nil && len(first) > 0 {
		return "", fmt.Errorf("%s (%w)", first, err)
	}
	return string(output), err
}

// ThrowawayEtcd returns the command for an etcd that is killed when ctx ends.
func ThrowawayEtcd(ctx context.Context, argv []string) *exec.Cmd {
	etcd := exec.CommandContext(ctx, argv[0], argv[1:]...)
	etcd.Env, etcd.SysProcAttr = etcdEnvironment(), childAttributes()
	// --etcd may name a script, whose etcd would live on and keep the output open.
	etcd.Cancel, etcd.WaitDelay = func() error { return killGroup(etcd.Process) }, time.Second
	return etcd
}
