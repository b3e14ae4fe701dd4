package dev

import (
	"context"
	"errors"
	"net/url"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/server/v3/embed"
	"go.etcd.io/etcd/server/v3/storage"
	"go.etcd.io/etcd/server/v3/storage/wal"
	"go.uber.org/zap"

	"github.com/metaetcd/metaetcd"
	"github.com/metaetcd/metaetcd/cmd/metaetcd/internal/server"
	"github.com/metaetcd/metaetcd/internal/etcd/wire"
	"github.com/metaetcd/metaetcd/internal/settings"
)

// etcd is an embedded single-node etcd and its client.
type etcd struct {
	server *embed.Etcd
	client *clientv3.Client
}

// limits holds the limits of one embedded etcd. Zero means etcd's default.
type limits struct {
	txnOps int
	quota  int64
}

// memberLimits adds the space reserve on top of etcd's default quota, so that puts
// can use all of that.
func memberLimits(cfg metaetcd.Config) limits {
	return limits{txnOps: cfg.MemberTxnOps, quota: storage.DefaultQuotaBytes * 100 / int64(100-settings.ReservePercent(cfg.SpaceReserve))}
}

// shrinkWAL makes each etcd preallocate 8 MiB instead of 122. The setting is
// process-wide, so it is not made in init, where it would reach the etcds of
// `metaetcd node`. A process that already runs etcds must have made it earlier.
func shrinkWAL() {
	const segment = 4 << 20
	if wal.SegmentSizeBytes > segment {
		wal.SegmentSizeBytes = segment
	}
}

// startEtcd starts a server and waits until it is ready.
func startEtcd(
	ctx context.Context, name, dir string, l limits, noFsync bool, lg *zap.Logger,
) (_ *etcd, err error) {
	loopback := url.URL{Scheme: "http", Host: "127.0.0.1:0"} // any free port, for clients and peers
	cfg := embed.NewConfig()
	cfg.Name, cfg.Dir = name, dir
	cfg.ListenClientUrls, cfg.AdvertiseClientUrls = []url.URL{loopback}, []url.URL{loopback}
	cfg.ListenPeerUrls, cfg.AdvertisePeerUrls = []url.URL{loopback}, []url.URL{loopback}
	cfg.InitialCluster = name + "=" + loopback.String()
	cfg.InitialClusterToken = name // gives each cluster its own ID
	cfg.MaxTxnOps = max(cfg.MaxTxnOps, uint(l.txnOps))
	cfg.QuotaBackendBytes = l.quota
	cfg.UnsafeNoFsync = noFsync
	cfg.EnableGRPCGateway = false
	// etcd logs errors during a normal shutdown
	cfg.ZapLoggerBuilder = embed.NewZapLoggerBuilder(lg.Named(name).WithOptions(zap.IncreaseLevel(zap.DPanicLevel)))
	e := &etcd{}
	defer func() {
		if err != nil {
			e.stop()
		}
	}()
	if e.server, err = embed.StartEtcd(cfg); err != nil {
		return nil, err
	}
	select {
	case <-e.server.Server.ReadyNotify():
	case err := <-e.server.Err():
		return nil, err
	case <-ctx.Done():
		e.server.Server.Stop() // otherwise Close waits for the server to be ready
		return nil, errors.New("stopped while it was starting")
	}
	e.client, err = clientv3.New(clientv3.Config{
		Endpoints:            []string{e.server.Clients[0].Addr().String()},
		Logger:               lg.Named("etcd").WithOptions(zap.IncreaseLevel(zap.ErrorLevel)), // it warns of each canceled request
		Context:              context.WithoutCancel(ctx),
		DialKeepAliveTime:    10 * time.Second,
		DialKeepAliveTimeout: 5 * time.Second,
		DialOptions:          append(wire.FixedWindows(), server.LimitedClient()),
	})
	return e, err
}

func (e *etcd) stop() {
	if e.client != nil {
		_ = e.client.Close()
	}
	if e.server != nil {
		e.server.Close()
	}
}
