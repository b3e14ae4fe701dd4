package configfile

import (
	"context"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"
)

// withCurrentPassword gives each of clientv3's own logins the current password,
// instead of the initial password that clientv3 repeats. A caller of Authenticate who
// checks another user or password is not affected.
func withCurrentPassword(user, initial string, current func() string) grpc.UnaryClientInterceptor {
	return func(
		ctx context.Context, method string, req, reply any, cc *grpc.ClientConn, invoker grpc.UnaryInvoker, opts ...grpc.CallOption,
	) error {
		if login, ok := req.(*pb.AuthenticateRequest); ok && login.Name == user && login.Password == initial {
			req = &pb.AuthenticateRequest{Name: user, Password: current()}
		}
		return invoker(ctx, method, req, reply, cc, opts...)
	}
}
