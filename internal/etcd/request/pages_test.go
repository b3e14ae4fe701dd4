package request_test

import (
	"bytes"
	"crypto/sha256"
	"errors"
	"fmt"
	"math/rand/v2"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	"github.com/metaetcd/metaetcd/internal/etcd/request"
	"github.com/metaetcd/metaetcd/internal/keyspace"
	"github.com/metaetcd/metaetcd/internal/testutil/etcdfake"
	"github.com/metaetcd/metaetcd/internal/testutil/tier"
)

func TestPages(t *testing.T) {
	const limit = 50
	for name, tt := range map[string]struct {
		keys, valueBytes int
		keysOnly         bool
		messageBytes     int   // the client's limit, or 0
		want             []int // keys per page
	}{
		"empty":            {},
		"keys only":        {keys: 100, keysOnly: true, want: []int{50, 50}},
		"small values":     {keys: 100, valueBytes: 10, want: []int{8, 16, 32, 44}},
		"large values":     {keys: 14, valueBytes: request.PageBytes / 4, want: []int{8, 3, 3}},
		"a low size limit": {keys: 10, valueBytes: 1000, messageBytes: 5000, want: []int{1, 2, 4, 3}},
	} {
		t.Run(name, func(t *testing.T) {
			etcd := etcdfake.New(1)
			var keys []string
			for i := range tt.keys {
				keys = append(keys, fmt.Sprintf("k%03d", i))
				etcdfake.Seed(t, etcd, keys[i], make([]byte, tt.valueBytes))
			}
			etcdfake.Seed(t, etcd, "l", []byte("outside the range"))
			read := func(r *pb.RangeRequest) (*pb.RangeResponse, error) {
				page, err := etcd.Client(nil).Range(t.Context(), r)
				if tt.messageBytes > 0 && proto.Size(page) > tt.messageBytes {
					return nil, status.Error(codes.ResourceExhausted, "too large")
				}
				return page, err
			}
			var got []string
			var sizes []int
			req := &pb.RangeRequest{Key: []byte("k"), RangeEnd: []byte("l"), KeysOnly: tt.keysOnly, Limit: limit}
			for page, err := range request.Pages(req, read) {
				require.NoError(t, err)
				sizes = append(sizes, len(page.Kvs))
				for _, kv := range page.Kvs {
					got = append(got, string(kv.Key))
				}
			}
			require.Equal(t, keys, got)
			require.Equal(t, tt.want, sizes)
		})
	}
}

// A key that does not fit into a message by itself is an error too.
func TestPagesEndWithAnError(t *testing.T) {
	for _, failure := range []error{errors.New("down"), status.Error(codes.ResourceExhausted, "too large")} {
		var got []error
		read := func(*pb.RangeRequest) (*pb.RangeResponse, error) { return nil, failure }
		for _, err := range request.Pages(&pb.RangeRequest{Limit: 100}, read) {
			got = append(got, err)
		}
		require.Equal(t, []error{failure}, got)
	}
}

// index serves ranges of sorted keys, and records what they cost.
type index struct {
	keys              [][]byte
	weight            int64 // each key counts this many times, so that few keys seem many
	requests, counted int64
}

func (x *index) read(r *pb.RangeRequest) (*pb.RangeResponse, error) {
	from, _ := slices.BinarySearchFunc(x.keys, r.Key, bytes.Compare)
	to := len(x.keys)
	if !keyspace.RangeOf(r.Key, r.RangeEnd).Unbounded() {
		to, _ = slices.BinarySearchFunc(x.keys, r.RangeEnd, bytes.Compare)
	}
	n := int64(max(0, to-from))
	x.requests, x.counted = x.requests+1, x.counted+n
	page := &pb.RangeResponse{Count: n * x.weight, More: n > r.Limit}
	for _, key := range x.keys[from:][:min(n, r.Limit)] {
		page.Kvs = append(page.Kvs, &mvccpb.KeyValue{Key: key})
	}
	return page, nil
}

func (x *index) requireScan(t *testing.T, within keyspace.Range, limit int64) {
	t.Helper()
	slices.SortFunc(x.keys, bytes.Compare)
	x.keys = slices.CompactFunc(x.keys, bytes.Equal)
	var got [][]byte
	for page, err := range request.Pages(&pb.RangeRequest{Key: within.Key, RangeEnd: within.End, Limit: limit}, x.read) {
		require.NoError(t, err)
		require.NotEmpty(t, page.Kvs)
		for _, kv := range page.Kvs {
			got = append(got, kv.Key)
		}
	}
	want := slices.DeleteFunc(slices.Clone(x.keys), func(key []byte) bool { return !within.Contains(key) })
	require.True(t, slices.EqualFunc(want, got, bytes.Equal), "%v in pages of %d: %d of %d keys",
		within, limit, len(got), len(want))
}

func TestPagesOfALargeRangeHaveEachKeyOnce(t *testing.T) {
	random := rand.New(rand.NewPCG(1, 2))
	key := func() (key []byte) {
		for range 1 + random.IntN(6) {
			key = append(key, "\x00\x01\xfe\xff"[random.IntN(4)])
		}
		return key
	}
	for range 2000 {
		x := &index{weight: 1 << random.IntN(20)}
		for range random.IntN(300) {
			x.keys = append(x.keys, key())
		}
		within := keyspace.RangeOf(key(), key())
		if random.IntN(2) == 0 {
			within = keyspace.From(within.Key)
		}
		x.requireScan(t, within, 1+random.Int64N(8))
	}
}

// Without narrowing, etcd would count each key 780 times.
func TestPagesOfALargeRangeAreCheap(t *testing.T) {
	tier.Set(t, tier.CI)
	const keys, limit = 100_000, 64
	hash := func(i int) [sha256.Size]byte { return sha256.Sum256(fmt.Append(nil, i)) }
	for name, key := range map[string]func(i int) string{
		"numbers":       func(i int) string { return fmt.Sprintf("/jobs/%08d", i) },
		"hashes":        func(i int) string { return fmt.Sprintf("%x", hash(i)) },
		"pods":          func(i int) string { return fmt.Sprintf("/registry/pods/team-%d/web-%.4x", i%300, hash(i)) },
		"long prefixes": func(i int) string { return fmt.Sprint(i%10, strings.Repeat("x", 200), i) },
	} {
		t.Run(name, func(t *testing.T) {
			x := &index{weight: 1}
			for i := range keys {
				x.keys = append(x.keys, []byte(key(i)))
			}
			x.requireScan(t, keyspace.From([]byte{1}), limit)
			t.Logf("%d requests, and each key was counted %d times", x.requests, x.counted/keys)
			require.Less(t, x.counted, int64(80*keys))
			require.Less(t, x.requests, int64(2*keys/limit))
		})
	}
}
