//go:build linux

package main

import (
	"context"
	"encoding/binary"
	"fmt"
	"hash/crc32"
	"math/rand/v2"
	"strings"

	"go.etcd.io/etcd/api/v3/mvccpb"
	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/metaetcd/metaetcd/tests/internal/load"
	"github.com/metaetcd/metaetcd/tests/internal/rig"
)

const (
	configMaps = "/registry/configmaps/"
	events     = "/registry/events/"
	leases     = "/registry/leases/"
	pods       = "/registry/pods/"
	secrets    = "/registry/secrets/"

	// cycle is the sum of the resources' shares.
	cycle            = 1000
	keysPerNamespace = 3 * cycle
	// namespacesPerLease gives a lease a few thousand events.
	namespacesPerLease = 3
	leaseSeconds       = 30 * 24 * 3600

	loaders    = 128
	minLoaders = 8
	listers    = 8
	pageKeys   = 500 // as client-go asks for
)

// resources are in key order. So a scan meets a third of the bytes in its last
// 0.3% of the keys.
var resources = []struct {
	prefix    string
	share     int
	meanBytes float64
}{
	{configMaps, 100, 4000},
	{events, 400, 600},
	{"/registry/example.com/widgets/", 187, 3000},
	{leases, 10, 400},
	{pods, 300, 5000},
	{secrets, 3, 480_000},
}

// dataset is a number of objects. Their keys and sizes follow from their indexes.
type dataset int

func (d dataset) namespaces() int { return (int(d) + keysPerNamespace - 1) / keysPerNamespace }

func inNamespace(prefix string, namespace int) string {
	return fmt.Sprintf("%steam-%05d/", prefix, namespace)
}

// object describes the i-th object. Sizes range from a quarter of the resource's
// mean to 2.5 times that. Objects that are written together have distant keys.
func (d dataset) object(i int) (key string, namespace, size int) {
	random := rand.New(rand.NewPCG(uint64(i), uint64(i)))
	const stride = 387 // coprime with cycle; it mixes the resources
	kind, place := 0, i*stride%cycle
	for ; place >= resources[kind].share; kind++ {
		place -= resources[kind].share
	}
	namespace = random.IntN(d.namespaces())
	skew := random.Float64()
	key = fmt.Sprintf("%sobject-%08x-%d", inNamespace(resources[kind].prefix, namespace), random.Uint32(), i)
	return key, namespace, int(resources[kind].meanBytes * (0.25 + 2.25*skew*skew))
}

// bytes returns the size of the chosen keys and their values.
func (d dataset) bytes(chosen func(key string) bool) (total int64) {
	for i := range int(d) {
		if key, _, size := d.object(i); chosen(key) {
			total += int64(len(key) + size)
		}
	}
	return total
}

// value returns a value of which a quarter is random.
func value(size int) string { return load.Value(size/4) + strings.Repeat(" ", size-size/4) }

// fill puts the objects, in requests that each have up to perRequest of them.
func (d dataset) fill(ctx context.Context, to *rig.Side, perRequest int) error {
	granted := make([]clientv3.LeaseID, d.namespaces()/namespacesPerLease+1)
	for i := range granted {
		lease, err := to.Grant(ctx, leaseSeconds)
		if err != nil {
			return err
		}
		granted[i] = lease.ID
	}
	runs := (int(d) + perRequest - 1) / perRequest
	return load.Each(ctx, max(loaders/perRequest, minLoaders), runs, func(ctx context.Context, run int) error {
		byMember := map[string][]clientv3.Op{}
		for i := run * perRequest; i < min((run+1)*perRequest, int(d)); i++ {
			key, namespace, size := d.object(i)
			lease := clientv3.NoLease
			if strings.HasPrefix(key, events) {
				lease = granted[namespace/namespacesPerLease]
			}
			put := clientv3.OpPut(key, value(size), clientv3.WithLease(lease))
			if perRequest == 1 || to.Meta == nil || strings.HasPrefix(key, secrets) { // Two Secrets may exceed a request.
				if _, err := to.Do(ctx, put); err != nil {
					return err
				}
				continue
			}
			member := to.Meta.MembersOf(key)[0]
			byMember[member] = append(byMember[member], put)
		}
		for _, puts := range byMember {
			if _, err := to.Txn(ctx).Then(puts...).Commit(); err != nil {
				return err
			}
		}
		return nil
	})
}

// digest sums up pairs with their revisions, versions and leases, in any order.
type digest struct {
	Keys, Bytes int64
	Hash        uint64
}

var castagnoli = crc32.MakeTable(crc32.Castagnoli)

func (d *digest) add(kv *mvccpb.KeyValue) {
	var numbers []byte
	for _, n := range []int64{kv.CreateRevision, kv.ModRevision, kv.Version, kv.Lease} {
		numbers = binary.BigEndian.AppendUint64(numbers, uint64(n))
	}
	var hash uint32
	for _, part := range [][]byte{kv.Key, kv.Value, numbers} {
		hash = crc32.Update(hash, castagnoli, part)
	}
	d.merge(digest{Keys: 1, Bytes: int64(len(kv.Key) + len(kv.Value)), Hash: uint64(hash)})
}

func (d *digest) merge(other digest) {
	d.Keys += other.Keys
	d.Bytes += other.Bytes
	d.Hash += other.Hash
}

// list adds the pairs below a prefix, which it reads in pages at one revision.
func (d *digest) list(ctx context.Context, from clientv3.KV, prefix string) error {
	end := clientv3.WithRange(clientv3.GetPrefixRangeEnd(prefix))
	var revision int64
	for next := prefix; ; {
		page, err := from.Get(ctx, next, end, clientv3.WithLimit(pageKeys), clientv3.WithRev(revision))
		if err != nil {
			return fmt.Errorf("listing %s: %w", prefix, err)
		}
		for _, kv := range page.Kvs {
			d.add(kv)
		}
		if !page.More {
			return nil
		}
		if revision == 0 {
			revision = page.Header.Revision
		}
		next = string(page.Kvs[len(page.Kvs)-1].Key) + "\x00"
	}
}

// digest lists each resource in each namespace.
func (d dataset) digest(ctx context.Context, from clientv3.KV) (sum digest, err error) {
	parts := make([]digest, len(resources)*d.namespaces())
	err = load.Each(ctx, listers, len(parts), func(ctx context.Context, i int) error {
		return parts[i].list(ctx, from, inNamespace(resources[i%len(resources)].prefix, i/len(resources)))
	})
	for _, part := range parts {
		sum.merge(part)
	}
	return sum, err
}
