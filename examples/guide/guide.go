// Package guide holds the code that docs/library.md and the README show or name. Its
// tests run that code, and keep the pages equal to it.
package guide

import (
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"net/http"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/concurrency"
	"go.uber.org/zap"

	"github.com/metaetcd/metaetcd"
)

// Greet writes one key.
func Greet(ctx context.Context) error {
	c, err := metaetcd.Connect(ctx, "metaetcd.yaml")
	if err != nil {
		return err
	}
	defer c.Close()
	_, err = c.Put(ctx, "/greeting", "hello")
	return err
}

// Open connects with a logger and metrics, and gives up after a minute.
func Open(ctx context.Context, path string, log *zap.Logger, metrics prometheus.Registerer) (*metaetcd.Client, error) {
	ctx, cancel := context.WithTimeout(ctx, time.Minute) // limits only the call
	defer cancel()
	return metaetcd.Connect(ctx, path, func(cfg *metaetcd.Config) {
		cfg.Logger = log
		cfg.Metrics = metrics
	})
}

// OpenWithSecrets connects with credentials that are in no file.
func OpenWithSecrets(ctx context.Context, path string, certificates *tls.Config, password string) (*metaetcd.Client, error) {
	cfg, err := metaetcd.ReadConfig(path)
	if err != nil {
		return nil, err
	}
	cfg.Credentials = metaetcd.Credentials{TLS: certificates, Username: "metaetcd", Password: password}
	return metaetcd.ConnectConfig(ctx, cfg)
}

// Publish writes a report while it holds a lock.
func Publish(ctx context.Context, c *metaetcd.Client, report func() string) error {
	cli := c.NewEtcdClient() //nolint:contextcheck // it is closed below
	defer cli.Close()
	session, err := concurrency.NewSession(cli, concurrency.WithTTL(30), concurrency.WithContext(ctx))
	if err != nil {
		return err
	}
	defer session.Orphan() // lets the lease expire; Close would wait for every member

	mutex := concurrency.NewMutex(session, "/locks/report")
	if err := mutex.Lock(ctx); err != nil {
		return err
	}
	defer func() {
		ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), time.Second) // also at shutdown
		defer cancel()
		_ = mutex.Unlock(ctx) // if that fails, the lock ends with the lease
	}()
	resp, err := cli.Txn(ctx).If(mutex.IsOwner()).Then(clientv3.OpPut("/report", report())).Commit()
	if err == nil && !resp.Succeeded {
		return errors.New("the lock was lost")
	}
	return err
}

// CheckLocks fails if a lock would need more than one member.
func CheckLocks(c *metaetcd.Client) error {
	if members := c.MembersOf("/locks/", clientv3.WithPrefix()); len(members) > 1 {
		return fmt.Errorf("locks need all of %q: add a placement rule for /locks/", members)
	}
	return nil
}

// Cache is a copy of the keys with a prefix.
type Cache interface {
	Replace(all []*mvccpb.KeyValue)
	Apply(events []*clientv3.Event)
}

// Follow keeps a cache up to date, until ctx ends or c is closed.
func Follow(ctx context.Context, c *metaetcd.Client, prefix string, cache Cache) error {
	var next int64 // the revision to watch from, or 0 if a list is needed
	for {
		if next == 0 {
			list, err := c.Get(ctx, prefix, clientv3.WithPrefix())
			if err != nil {
				return err
			}
			cache.Replace(list.Kvs)
			next = list.Header.Revision + 1
		}
		var ended error
		for resp := range c.Watch(ctx, prefix, clientv3.WithPrefix(), clientv3.WithRev(next)) {
			ended = resp.Err()
			if n := len(resp.Events); n > 0 {
				cache.Apply(resp.Events)
				next = resp.Events[n-1].Kv.ModRevision + 1
			}
		}
		switch {
		case errors.Is(ended, rpctypes.ErrCompacted):
			next = 0
		case errors.Is(ended, rpctypes.ErrNoLeader): // a member is unavailable
			time.Sleep(time.Second)
		default:
			return errors.Join(errors.New("the watch has ended"), ended, ctx.Err())
		}
	}
}

// Claim makes owner the owner of a job unless it has one, and reports whether owner
// has it now. Repeating its transaction is harmless, so it retries transient errors.
func Claim(ctx context.Context, c *metaetcd.Client, job, owner string) (bool, error) {
	for {
		attempt, cancel := context.WithTimeout(ctx, 5*time.Second)
		resp, err := c.Txn(attempt).
			If(clientv3.Compare(clientv3.CreateRevision(job), "=", 0)).
			Then(clientv3.OpPut(job, owner)).
			Else(clientv3.OpGet(job)).
			Commit()
		cancel()
		retryable := errors.Is(err, context.DeadlineExceeded) || errors.Is(err, metaetcd.ErrUnknownOutcome)
		switch {
		case err == nil && resp.Succeeded:
			return true, nil
		case err == nil: // an earlier attempt may have committed
			return string(resp.Responses[0].GetResponseRange().Kvs[0].Value) == owner, nil
		case !retryable || ctx.Err() != nil:
			return false, err
		}
	}
}

// KeepAnHour is an argument for Connect.
func KeepAnHour(cfg *metaetcd.Config) {
	cfg.AutoCompaction = metaetcd.AutoCompaction{Period: time.Hour}
}

// HealthHandler fails while a cluster has a problem. Only the log gets the error,
// which can name keys.
func HealthHandler(c *metaetcd.Client, logger *zap.Logger) http.HandlerFunc {
	return func(w http.ResponseWriter, r *http.Request) {
		ctx, cancel := context.WithTimeout(r.Context(), 2*time.Second)
		defer cancel()
		err := c.Health(ctx)
		onlyWarns := errors.Is(err, metaetcd.ErrOutdatedServer) || errors.Is(err, metaetcd.ErrWrongEndpoint)
		if err != nil && !onlyWarns {
			logger.Error("the meta cluster is unhealthy", zap.Error(err))
			http.Error(w, "unhealthy", http.StatusServiceUnavailable)
		}
	}
}

// Serve runs work until ctx ends, and gives it five more seconds to finish.
func Serve(ctx context.Context, c *metaetcd.Client, work func(context.Context)) error {
	finished := make(chan struct{})
	go func() {
		defer close(finished)
		work(ctx)
	}()
	<-ctx.Done()
	select {
	case <-finished:
	case <-time.After(5 * time.Second):
	}
	err := c.Close() // ends every request that still waits
	<-finished
	return err
}
