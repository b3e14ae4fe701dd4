package request_test

import (
	"errors"
	"fmt"
	"testing"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	"github.com/metaetcd/metaetcd/internal/etcd/request"
	"github.com/metaetcd/metaetcd/internal/testutil/etcdfake"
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
