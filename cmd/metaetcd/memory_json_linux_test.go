package main

import (
	"encoding/json"
	"fmt"
	"io"
	"net/http"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
	"golang.org/x/sync/errgroup"

	"github.com/metaetcd/metaetcd/internal/testutil/tier"
	"github.com/metaetcd/metaetcd/metaetcdtest"
)

// A server serves JSON lists of a fifth of its memory limit, refuses one of
// half the limit, and stays below the limit.
func TestJSONListsFitIntoMemory(t *testing.T) {
	tier.Set(t, tier.CI)
	const valueBytes, lists = 16 << 10, 4
	memory := tier.Size(256<<20, 512<<20)
	fitting, all := memory/5/valueBytes, memory/2/valueBytes
	ctx := bounded(t)
	cluster := metaetcdtest.New(t, 2, metaetcdtest.WithUnsafeNoFsync())
	meta := cluster.Client(t)
	var group errgroup.Group
	group.SetLimit(32)
	for i := range all {
		group.Go(func() error {
			_, err := meta.Put(ctx, fmt.Sprintf("/%06d", i), strings.Repeat("x", valueBytes))
			return err
		})
	}
	require.NoError(t, group.Wait())
	t.Setenv(childLimit, fmt.Sprint(memory*9/10)) // as in a cgroup
	url, peak := startChild(ctx, t, append(flagsOf(cluster), anyPort))

	list := func(keys int) (*http.Response, error) {
		request := fmt.Sprintf(`{"key":%q,"range_end":%q}`, encoded("/"), encoded(fmt.Sprintf("/%06d", keys)))
		return http.Post(url+"/v3/kv/range", "application/json", strings.NewReader(request))
	}
	for range lists {
		group.Go(func() error {
			resp, err := list(fitting)
			if err != nil {
				return err
			}
			defer func() { _ = resp.Body.Close() }()
			var got struct{ KVs []struct{} }
			if err := json.NewDecoder(resp.Body).Decode(&got); err != nil {
				return err
			}
			if len(got.KVs) != fitting {
				return fmt.Errorf("%s with %d keys", resp.Status, len(got.KVs))
			}
			return nil
		})
	}
	require.NoError(t, group.Wait())
	t.Logf("%d lists of %d MiB: %d MiB of %d", lists, fitting*valueBytes>>20, peak()>>20, memory>>20)
	require.Less(t, peak(), memory)

	resp, err := list(all)
	require.NoError(t, err)
	defer func() { _ = resp.Body.Close() }()
	require.Equal(t, http.StatusBadRequest, resp.StatusCode)
	refusal, err := io.ReadAll(resp.Body)
	require.NoError(t, err)
	require.Contains(t, string(refusal), "--max-json-list-bytes")
	require.Less(t, peak(), memory)
}
