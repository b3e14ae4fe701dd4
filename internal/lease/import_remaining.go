package lease

import (
	"context"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/metaetcd/metaetcd/internal/etcd/request"
	"github.com/metaetcd/metaetcd/internal/etcd/wire"
	"github.com/metaetcd/metaetcd/internal/syncutil"
)

// importDelay is how many seconds an import may take from reading a lease's remaining
// time to starting its temporary timer.
const importDelay = 10

// RemainingOnSource returns how many seconds some imported leases have at least left on
// the etcd that they came from, by ID. It reads that from their temporary timers. So it
// omits the leases that have left those timers, and those that Import may have extended.
func RemainingOnSource(ctx context.Context, kv pb.KVClient, timers pb.LeaseClient) (map[int64]int64, error) {
	resp, err := syncutil.Retry(ctx, retryTransient, func(ctx context.Context) (*pb.TxnResponse, error) {
		return kv.Txn(ctx, request.Only(allSentinels()))
	})
	if err != nil {
		return nil, wire.WithMember("", err)
	}
	sentinels, err := parseSentinels(resp)
	if err != nil {
		return nil, err
	}
	byTimer := map[int64][]int64{}
	for id, s := range sentinels {
		if s.onTempTimer() {
			byTimer[s.timer] = append(byTimer[s.timer], id)
		}
	}
	remaining := map[int64]int64{}
	for timer, ids := range byTimer {
		t, err := callLease(ctx, timers.LeaseTimeToLive, &pb.LeaseTimeToLiveRequest{ID: timer})
		if err != nil {
			return nil, err
		}
		rounding := t.GrantedTTL / 100 // See tempTTL.
		left := t.TTL - rounding - importDelay
		if t.GrantedTTL <= minRemaining || left <= 0 {
			continue
		}
		for _, id := range ids {
			remaining[id] = left
		}
	}
	return remaining, nil
}
