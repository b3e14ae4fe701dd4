package service

import (
	"context"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/metaetcd/metaetcd/internal/engine"
	"github.com/metaetcd/metaetcd/internal/format"
	"github.com/metaetcd/metaetcd/internal/kv/read"
)

// Scanner reads all keys of a meta cluster; see read.NewScan. Its errors are those of
// clientv3.
type Scanner func(ctx context.Context, revision int64, visit read.Visitor) error

func (s Scanner) scanner() Scanner { return s }

// Scannable is a Scanner, or a type that embeds one, such as *metaetcd.Client. It adds
// nothing to that type's API.
type Scannable interface{ scanner() Scanner }

// ScannerOf returns the Scanner of a client.
func ScannerOf(client Scannable) Scanner { return client.scanner() }

// NewScanner returns a Scanner that passes the same checks as a range of all keys.
func NewScanner(p *engine.Process, errs Errors) Scanner {
	return func(ctx context.Context, revision int64, visit read.Visitor) error {
		all := &pb.RangeRequest{Key: []byte(format.FirstUserKey), RangeEnd: []byte{0}}
		scan := read.NewScan(revision, visit)
		err := p.Serve(ctx, all, func(ctx context.Context, e *engine.Engine) error {
			within, done := e.WithRangeTimeout(ctx, all.Key, all.RangeEnd)
			return done(scan(within, e.Reads))
		})
		return clientv3.ContextError(ctx, errs.OfRequest(ctx, err))
	}
}
