package node

import (
	"context"
	"net"
	"os"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/grpc"

	"github.com/metaetcd/metaetcd/cmd/metaetcd/internal/command/node/rules"
)

// listingEtcd serves a member list. Without members, it has no quorum.
type listingEtcd struct {
	pb.UnimplementedClusterServer
	members atomic.Uint64
}

func (e *listingEtcd) MemberList(context.Context, *pb.MemberListRequest) (*pb.MemberListResponse, error) {
	resp := &pb.MemberListResponse{}
	for id := range e.members.Load() {
		resp.Members = append(resp.Members, &pb.Member{ID: id + 1})
	}
	if len(resp.Members) == 0 {
		return nil, rpctypes.ErrGRPCNoLeader
	}
	return resp, nil
}

// A resting node asks only its own server, and notices whatever a rule may act on.
func TestChangesEndARest(t *testing.T) {
	for name, change := range map[string]func(*server, *listingEtcd) error{
		"quorum loss":    func(_ *server, e *listingEtcd) error { e.members.Store(0); return nil },
		"another member": func(_ *server, e *listingEtcd) error { e.members.Store(3); return nil },
		"unmounted disk": func(s *server, _ *listingEtcd) error { return os.Mkdir(s.disk.Home(), 0o700) },
		"order":          func(s *server, _ *listingEtcd) error { return s.disk.Order(x1) },
	} {
		t.Run(name, func(t *testing.T) {
			s := idleServer(t)
			require.NoError(t, s.makeOwnDir())
			listener, err := net.Listen("tcp", strings.TrimPrefix(s.address().Client, "http://"))
			require.NoError(t, err)
			etcd, rpc := &listingEtcd{}, grpc.NewServer()
			etcd.members.Store(2)
			pb.RegisterClusterServer(rpc, etcd)
			go func() { _ = rpc.Serve(listener) }()
			defer rpc.Stop()

			s.readDisk()
			own := rules.Answer{Address: s.address(), State: rules.Running, Quorum: true, Members: rules.RaftList{{ID: 1}, {ID: 2}}}
			s.published.Store(&health{servers: rules.Answers{own}})
			require.Eventually(t, func() bool { return s.isUnchanged(t.Context()) }, time.Minute, time.Millisecond)
			require.NoError(t, change(s, etcd))
			require.False(t, s.isUnchanged(t.Context()))
		})
	}
}
