package wire

import (
	"context"
	"errors"
	"slices"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
)

// IsFull reports whether a cluster rejected a request because of a NOSPACE or
// CORRUPT alarm. Such a cluster still serves reads. The request may have been
// applied anyway: etcd applies the first write over the quota and then rejects
// it. IsFull also matches by text, because a proxy or an interceptor may change
// the code.
func IsFull(err error) bool {
	return slices.ContainsFunc([]error{rpctypes.ErrGRPCNoSpace, rpctypes.ErrGRPCCorrupt}, func(alarm error) bool {
		return errors.Is(err, alarm) || err != nil && rpctypes.ErrorDesc(err) == rpctypes.ErrorDesc(alarm)
	})
}

// ListAlarms returns a cluster's alarms, in the form that Status has them among
// its errors. It is for users that may not call Status, which some versions of
// etcd permit only to root. The list is empty if they may not ask for it either.
func ListAlarms(ctx context.Context, cli *clientv3.Client) ([]string, error) {
	return listAlarms(ctx, cli, nil)
}

// ListAlarms is the function ListAlarms.
func (s *Servers) ListAlarms(ctx context.Context) ([]string, error) {
	return listAlarms(ctx, s.cli, s.gate)
}

func listAlarms(ctx context.Context, cli *clientv3.Client, g *gate) ([]string, error) {
	maintenance := clientv3.RetryMaintenanceClient(cli, cli.ActiveConnection())
	resp, err := read(ctx, cli, &HedgeTimer{}, &pb.AlarmRequest{Action: pb.AlarmRequest_GET}, func(ctx context.Context, in *pb.AlarmRequest) (*pb.AlarmResponse, error) {
		return unary(ctx, g, maintenance.Alarm, in, reconnectOnFailure(cli))
	})
	if code := status.Code(err); code == codes.PermissionDenied || code == codes.Unimplemented {
		return nil, nil
	}
	var alarms []string
	for _, a := range resp.GetAlarms() {
		alarms = append(alarms, a.String())
	}
	return alarms, err
}
