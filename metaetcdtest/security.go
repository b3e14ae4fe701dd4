package metaetcdtest

import (
	"context"
	"crypto/tls"
	"errors"
	"os"

	"google.golang.org/grpc"
	"google.golang.org/grpc/metadata"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"go.etcd.io/etcd/client/pkg/v3/transport"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/server/v3/embed"
)

// The users of a node with WithSecurity. Each has a role of the same name.
const (
	rootUser    = "root"
	processUser = "metaetcd"
	password    = "secret"
)

// WithSecurity makes every node require TLS with a client certificate, and
// enables etcd's auth. It is the default of [New] if the environment variable
// METAETCDTEST_SECURE is not empty. Peers still talk without TLS.
//
// With WithSecurity, each etcd cluster has the users "root" and "metaetcd", which
// are created again after Wipe. They log in with the common name of a certificate,
// or with the password "secret". The user "metaetcd" may read and write all keys,
// and has no other permission.
//
// Clients from [Node.Client] log in as "root". Clients from [Cluster.Config] and
// [Cluster.Client] log in as "metaetcd", but send Compact requests as "root",
// because etcd lets only root compact.
func WithSecurity() Option {
	return func(o *options) { o.secure = true }
}

// securityFromEnv sets the default of New.
func securityFromEnv(o *options) { o.secure = os.Getenv("METAETCDTEST_SECURE") != "" }

// Certificate issues a certificate with the given common name, and returns the paths
// of the certificate, its key and the CA's certificate. All nodes with
// [WithSecurity] accept it as a client certificate. It is also valid as a server
// certificate for loopback addresses.
func (n *Node) Certificate(commonName string) transport.TLSInfo {
	n.t.Helper()
	files, err := issue(n.dir, commonName)
	if err != nil {
		n.t.Fatalf("metaetcdtest: issue a certificate: %v", err)
	}
	return files
}

// TLS returns the clientv3.Config.TLS of the user "metaetcd", or nil without
// [WithSecurity].
func (n *Node) TLS() *tls.Config { return n.logins[processUser].Clone() }

// issueCertificates issues the certificates of the node's servers and users.
func (n *Node) issueCertificates() (err error) {
	n.logins = map[string]*tls.Config{}
	for _, user := range []string{rootUser, processUser} {
		files, err := issue(n.dir, user)
		if err != nil {
			return err
		}
		if n.logins[user], err = files.ClientConfig(); err != nil {
			return err
		}
	}
	n.serverFiles, err = issue(n.dir, n.name)
	return err
}

// requireTLS makes a server accept only clients with a certificate.
func (n *Node) requireTLS(cfg *embed.Config) {
	cfg.ListenClientUrls[0].Scheme = "https"
	cfg.AdvertiseClientUrls[0].Scheme = "https"
	cfg.ClientTLSInfo = n.serverFiles
	cfg.ClientTLSInfo.ClientCertAuth = true
}

// enableAuth adds the users to an empty node, and enables auth.
func (n *Node) enableAuth() error {
	cli, err := n.newClient(rootUser, n.direct()...)
	if err != nil {
		return err
	}
	defer cli.Close()
	ctx, cancel := context.WithTimeout(context.Background(), startTimeout)
	defer cancel()
	for _, name := range []string{rootUser, processUser} {
		_, roleErr := cli.RoleAdd(ctx, name)
		_, userErr := cli.UserAdd(ctx, name, password)
		_, grantErr := cli.UserGrantRole(ctx, name, name)
		if err := errors.Join(roleErr, userErr, grantErr); err != nil {
			return err
		}
	}
	readWrite := clientv3.PermissionType(clientv3.PermReadWrite)
	if _, err := cli.RoleGrantPermission(ctx, processUser, "\x00", "\x00", readWrite); err != nil {
		return err
	}
	_, err = cli.AuthEnable(ctx)
	return err
}

// compactAsRoot adds a token of root to compactions. etcd prefers a token to
// the client's certificate.
func compactAsRoot(
	ctx context.Context, method string, req, reply any, cc *grpc.ClientConn, invoke grpc.UnaryInvoker,
	opts ...grpc.CallOption,
) error {
	if method == pb.KV_Compact_FullMethodName {
		login, granted := &pb.AuthenticateRequest{Name: rootUser, Password: password}, &pb.AuthenticateResponse{}
		switch err := invoke(ctx, pb.Auth_Authenticate_FullMethodName, login, granted, cc, opts...); {
		case err == nil:
			ctx = metadata.AppendToOutgoingContext(ctx, rpctypes.TokenFieldNameGRPC, granted.Token)
		case !errors.Is(rpctypes.Error(err), rpctypes.ErrAuthNotEnabled):
			return err
		}
		// The login advances the round robin, so every compaction might go to a
		// learner.
		if err := invoke(ctx, method, req, reply, cc, opts...); !isLearner(err) {
			return err
		}
	}
	return invoke(ctx, method, req, reply, cc, opts...)
}

// isLearner reports whether a server has rejected a request as a learner.
func isLearner(err error) bool {
	return errors.Is(rpctypes.Error(err), rpctypes.Error(rpctypes.ErrGRPCNotSupportedForLearner))
}
