//go:build linux

package main

import (
	"context"
	"crypto/sha256"
	"errors"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"slices"
	"time"

	etcdutl "go.etcd.io/etcd/etcdutl/v3/snapshot"
	"go.uber.org/zap"

	"github.com/metaetcd/metaetcd/internal/testutil/seed"
	"github.com/metaetcd/metaetcd/tests/internal/floor"
	"github.com/metaetcd/metaetcd/tests/internal/load"
)

// The snapshot of placement has values of 256 to 2,303 bytes.
const (
	adviceKeys  = 1_200_000
	adviceBytes = 2e9 // at least
	// adviceQuota is too small for those keys, so that the time includes the search for a layout.
	adviceQuota = "1GB"
)

// placement compares `metaetcd placement --from` on a large snapshot with a
// plain check of it, in turns. The file is in the page cache.
func (o *options) placement(ctx context.Context) error {
	file, random := filepath.Join(o.work, "large.db"), seed.New(1)
	if err := o.saveEtcd(ctx, file, adviceKeys, func() string { return load.Value(256 + random.IntN(2048)) }); err != nil {
		return err
	}
	var (
		ratios []float64
		memory int64
	)
	for range o.rounds {
		start := time.Now()
		status, err := checkSnapshot(file)
		if err != nil {
			return err
		}
		if status.TotalSize < adviceBytes {
			return fmt.Errorf("the snapshot has only %d bytes", status.TotalSize)
		}
		plain := time.Since(start)

		start = time.Now()
		c, err := o.launch(ctx, "placement", "--from", file, "--quota", adviceQuota)
		if err != nil {
			return err
		}
		if err := c.wait(); err != nil {
			return err
		}
		advised := time.Since(start)
		fmt.Printf("%.2f GB in %d keys: checksum and etcdutl's status %.2f s, placement %.2f s and %d MB\n",
			float64(status.TotalSize)/1e9, status.TotalKey, plain.Seconds(), advised.Seconds(), c.unmapped/1e6)
		ratios = append(ratios, advised.Seconds()/plain.Seconds())
		memory = max(memory, c.unmapped)
	}
	slices.Sort(ratios)
	o.sheet.Add("placement of a snapshot, time × checksum and etcdutl's status", ratios[len(ratios)/2], floor.AtMost(2))
	o.sheet.Add("placement of a snapshot, MB besides the mapped file", float64(memory)/1e6, floor.AtMost(300))
	return os.Remove(file)
}

// checkSnapshot computes the file's SHA-256, and then etcdutl's status, which does
// not check that sum. placement does, and on a processor without instructions for
// it, the sum takes longer than all the rest.
func checkSnapshot(file string) (etcdutl.Status, error) {
	f, err := os.Open(file)
	if err != nil {
		return etcdutl.Status{}, err
	}
	_, err = io.Copy(sha256.New(), f)
	if err = errors.Join(err, f.Close()); err != nil {
		return etcdutl.Status{}, err
	}
	return etcdutl.NewV3(zap.NewNop()).Status(file)
}
