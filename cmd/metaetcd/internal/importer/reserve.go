package importer

import (
	"context"
	"errors"
	"fmt"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.uber.org/zap"

	"github.com/metaetcd/metaetcd/internal/cluster/member"
	"github.com/metaetcd/metaetcd/internal/etcd/wire"
	"github.com/metaetcd/metaetcd/internal/fair"
	"github.com/metaetcd/metaetcd/internal/syncutil"
)

// This file keeps the copies out of the members' space reserves. The check before the copy
// cannot: it knows neither how full the pages will be, nor what a followed source will write.

const statusTimeout = 5 * time.Second

var errReserve = errors.New("is down to its space reserve: restart it with a larger --quota-backend-bytes, " +
	"or lower --space-reserve, and run the command again")

// measure follows the space of the members that are being filled, until stop is called.
func (t *target) measure(ctx context.Context) (stop func()) {
	stopper := syncutil.NewStopper(ctx)
	t.reserves = map[int]*member.Reserve{}
	var opened []*wire.Servers
	for i, client := range t.clients {
		if client == nil || t.reservePercent == 0 {
			continue
		}
		servers := wire.ServersOf(client)
		opened = append(opened, servers)
		t.reserves[i] = member.NewReserve(member.ReserveConfig{ //nolint:contextcheck // it runs until the stopper stops
			Percent: t.reservePercent,
			Survey:  servers.Survey,
			Leases:  pb.NewLeaseClient(client.ActiveConnection()),
			Stopper: stopper,
			Timeout: statusTimeout,
			Logger:  zap.NewNop(),
		})
	}
	return func() {
		stopper.Stop(context.Canceled)
		stopper.Wait()
		for _, servers := range opened {
			servers.Close()
		}
	}
}

// takeCredit waits until member i may take the changes, and fails if it is down to its reserve.
func (t *target) takeCredit(ctx context.Context, i int, changes []change) (end func(), err error) {
	var size int64
	for _, c := range changes {
		if c.now != nil {
			size += spaceOf(len(c.key) + len(c.now.Value))
		}
	}
	reserve := t.reserves[i]
	if reserve == nil || size == 0 {
		return func() {}, nil
	}
	charged, err := reserve.Charge(ctx, fair.Flow{}, size, member.SpaceAvailable)
	if err != nil {
		return nil, err
	}
	if !charged {
		return nil, fmt.Errorf("member %s %w", t.names[i], errReserve)
	}
	return func() { reserve.End(size) }, nil
}
