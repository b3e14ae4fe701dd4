package audit

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"io"
	"strings"
	"testing"
	"testing/synctest"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/stretchr/testify/require"
	"go.uber.org/zap"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"go.etcd.io/etcd/server/v3/etcdserver/api/v3election/v3electionpb"

	"github.com/metaetcd/metaetcd/internal/etcd/request"
)

// open returns a call that logs to out, and a function that counts the dropped lines.
func open(t *testing.T, out io.Writer) (_ call, dropped func() int) {
	metrics := prometheus.NewRegistry()
	i := Interceptors{Log: New(out, metrics, zap.NewNop()), Origin: func(context.Context) Origin { return Origin{} }}
	_, c := i.begin(t.Context(), "/service/Method")
	return c, func() int {
		families, err := metrics.Gather()
		require.NoError(t, err)
		return int(families[0].Metric[0].Counter.GetValue())
	}
}

func TestLines(t *testing.T) {
	secret := []byte("secret")
	txn := &pb.TxnRequest{
		Compare: []*pb.Compare{request.ValueIs([]byte("c"), secret)},
		Success: []*pb.RequestOp{request.Set("a", secret)},
		Failure: []*pb.RequestOp{request.Txn(request.Only(request.Set("b", secret)))},
	}
	failed := func(nested bool) *pb.TxnResponse {
		inner := &pb.ResponseOp_ResponseTxn{ResponseTxn: &pb.TxnResponse{Succeeded: nested}}
		return &pb.TxnResponse{Responses: []*pb.ResponseOp{{Response: inner}}}
	}
	const both = `"changes":[{"op":"put","key":"a"},{"op":"put","key":"b"}]}`
	denied := rpctypes.ErrGRPCPermissionDenied
	another := &pb.ResponseHeader{Revision: 7} // of another client's write
	long := strings.Repeat("k", maxText)
	for _, c := range []struct {
		req, resp any
		err       error
		want      string // from the outcome on
	}{
		{txn, failed(true), nil, `"ok","changes":[{"op":"put","key":"b"}]}`},
		{txn, failed(false), nil, ""},
		{txn, nil, status.Error(codes.ResourceExhausted, "secret"), `"unknown","error":"ResourceExhausted",` + both},
		{txn, nil, status.Error(codes.Unknown, "secret"), `"unknown","error":"Unknown",` + both},
		{txn, nil, rpctypes.ErrGRPCTimeout, `"unknown","error":"etcdserver: request timed out",` + both},
		{txn, nil, rpctypes.ErrGRPCNoSpace, `"refused","error":"etcdserver: mvcc: database space exceeded",` + both},
		{&pb.LeaseRevokeRequest{}, nil, rpctypes.ErrGRPCNoSpace, `"unknown","error":"etcdserver: mvcc: database space exceeded"}`},
		{&pb.CompactionRequest{}, nil, rpctypes.ErrGRPCNoSpace, `"unknown","error":"etcdserver: mvcc: database space exceeded"}`},
		{&pb.AuthEnableRequest{}, nil, rpctypes.ErrGRPCNoSpace, `"unknown","error":"etcdserver: mvcc: database space exceeded"}`},
		{&pb.LeaseRevokeRequest{}, nil, denied, `"refused","error":"etcdserver: permission denied"}`},
		{&pb.LeaseRevokeRequest{}, nil, rpctypes.ErrGRPCLeaseNotFound, `"refused","error":"etcdserver: requested lease not found"}`},
		{&pb.RangeRequest{}, nil, rpctypes.ErrGRPCCompacted, ""},
		{request.Only(request.Get("a")), nil, denied, `"refused","error":"etcdserver: permission denied","target":{"key":"a"}}`},
		{&v3electionpb.CampaignRequest{}, nil, denied, `"unknown","error":"etcdserver: permission denied"}`},
		{&pb.DeleteRangeRequest{}, &pb.DeleteRangeResponse{Header: another}, nil, `"ok","changes":[{"op":"delete"}]}`},
		{&v3electionpb.CampaignRequest{}, &v3electionpb.CampaignResponse{Header: another}, nil, `"ok","changes":[{"op":"put"}]}`},
		{&pb.AlarmRequest{}, nil, nil, ""},
		{&pb.PutRequest{Key: []byte("\"}\n\x1b")}, nil, nil, `"ok","changes":[{"op":"put","key":"\"}\n\u001b"}]}`},
		{&pb.PutRequest{Key: []byte{255}, Lease: 255}, nil, nil, `"ok","changes":[{"op":"put","key_base64":"/w==","lease":"00000000000000ff"}]}`},
		{&pb.PutRequest{Key: []byte(long + "k")}, nil, nil, `"ok","changes":[{"op":"put","key":"` + long + `"}],"truncated":true}`},
		{&v3electionpb.ProclaimRequest{Value: secret}, nil, nil, `"ok","changes":[{"op":"put"}]}`},
		{&pb.AuthUserChangePasswordRequest{Name: "ann", HashedPassword: "secret"}, nil, nil, `"ok","target":{"user":"ann"}}`},
	} {
		var out bytes.Buffer
		call, _ := open(t, &out)
		call.end(c.req, c.resp, c.err)
		call.log.Close()
		_, got, _ := strings.Cut(strings.TrimSpace(out.String()), `"outcome":`)
		require.Equal(t, c.want, got)
		require.NotContains(t, out.String(), "revision")
	}
}

// Neither a large transaction nor the put after it goes without a line.
func TestLargeTransactions(t *testing.T) {
	for _, letter := range []string{"<", "\x01"} {
		txn := &pb.TxnRequest{}
		for range 350 {
			txn.Success = append(txn.Success, request.Set(strings.Repeat(letter, maxText), nil))
		}
		var out bytes.Buffer
		call, dropped := open(t, &out)
		call.end(txn, &pb.TxnResponse{Succeeded: true}, nil)
		call.end(&pb.PutRequest{}, nil, nil)
		call.log.Close()
		require.Zero(t, dropped())
		require.Equal(t, 351, bytes.Count(out.Bytes(), []byte(`"op":"put"`)))
	}
}

type writerFunc func([]byte) (int, error)

func (f writerFunc) Write(p []byte) (int, error) { return f(p) }

func TestBlockedOutputDelaysNothing(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const lines = 2 * maxBytes / maxText
		var out bytes.Buffer
		unblocked := make(chan struct{})
		call, dropped := open(t, writerFunc(func(p []byte) (int, error) {
			<-unblocked
			return out.Write(p)
		}))
		put := &pb.PutRequest{Key: bytes.Repeat([]byte("k"), maxText)}
		for range lines {
			call.end(put, nil, nil)
		}
		call.log.Close()
		close(unblocked)
		<-call.log.closed
		require.LessOrEqual(t, out.Len(), maxBytes+2*batchBytes)
		require.Equal(t, lines, dropped()+strings.Count(out.String(), "\n"))
	})
}

func TestFullDiskSpoilsOnlyItsOwnLines(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var out bytes.Buffer
		call, dropped := open(t, writerFunc(func(p []byte) (int, error) {
			if out.Len() > 0 {
				return out.Write(p)
			}
			out.Write(p[:5])
			return 5, errors.New("the disk is full")
		}))
		for range 2 {
			call.end(&pb.PutRequest{}, nil, nil)
			synctest.Wait()
		}
		call.log.Close()
		require.Equal(t, 1, dropped())
		require.True(t, json.Valid(bytes.Split(out.Bytes(), []byte("\n"))[1]))
	})
}
