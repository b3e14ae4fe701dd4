package main

import (
	"context"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/concurrency"
	"go.uber.org/zap"
)

// Election chooses one leader among the replicas that use the same Key.
type Election struct {
	Client *clientv3.Client
	Key    string
	Name   string // of this replica
	TTL    int    // of its lease, in seconds
	Log    *zap.Logger
}

// Work is what a leader does until ctx ends. A leader that was paused or cut off
// may have been replaced without knowing it, so each of its writes must be
// conditional on leading.
type Work func(ctx context.Context, leading clientv3.Cmp) error

// Run campaigns, and calls work for each term that it wins, until ctx ends.
func (e Election) Run(ctx context.Context, work Work) {
	for {
		err := e.term(ctx, work)
		if ctx.Err() != nil {
			return
		}
		e.Log.Warn("not leading; campaigning again", zap.Error(err))
		pause(ctx, retryDelay)
	}
}

// term waits until this replica leads, and calls work.
func (e Election) term(ctx context.Context, work Work) error {
	session, err := concurrency.NewSession(e.Client, concurrency.WithTTL(e.TTL), concurrency.WithContext(ctx))
	if err != nil {
		return err
	}
	defer e.resign(ctx, session)
	alive := session.Ctx() // ends with ctx, or once the lease may have expired

	election := concurrency.NewElection(session, e.Key)
	if err := election.Campaign(alive, e.Name); err != nil { //nolint:contextcheck // it derives from ctx
		return err
	}
	e.Log.Info("leading", zap.String("name", e.Name))
	return work(alive, clientv3.Compare(clientv3.CreateRevision(election.Key()), "=", election.Rev())) //nolint:contextcheck // as above
}

// resign revokes the lease even if ctx has ended, so that the next leader need
// not wait for it to expire.
func (e Election) resign(ctx context.Context, session *concurrency.Session) {
	session.Orphan()
	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), time.Duration(e.TTL)*time.Second)
	defer cancel()
	_, _ = e.Client.Revoke(ctx, session.Lease()) // if that fails, it expires
}

// pause waits for d, or until ctx ends.
func pause(ctx context.Context, d time.Duration) {
	select {
	case <-ctx.Done():
	case <-time.After(d):
	}
}
