package simnet

import (
	"context"

	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/metaetcd/metaetcd"
)

// Library is a metaetcd.Client of any release.
type Library interface {
	NewEtcdClient() *clientv3.Client
	Close() error
}

// NewOfLastRelease is metaetcd.New of the last release. It is nil unless
// TestProgressWithTheLastRelease has built this binary.
var NewOfLastRelease func(context.Context, metaetcd.Config) (Library, error)

// RunsTheLastRelease is what a test logs about a process that NewOfLastRelease has opened.
const RunsTheLastRelease = "runs the last release"
