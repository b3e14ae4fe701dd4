package metaetcdtest

import "go.etcd.io/etcd/server/v3/etcdserver"

// IsolateServer cuts server i off from its Raft peers until rejoin is called.
// Clients still reach the server, which has no leader after an election timeout.
// IsolateServer does not work with [WithProcesses] or [WithEtcdBinaries].
func (n *Node) IsolateServer(i int) (rejoin func()) {
	n.t.Helper()
	running := func(s *server) *etcdserver.EtcdServer {
		if e, ok := s.running().(embedded); ok {
			return e.etcd.Server
		}
		return nil
	}
	isolated := running(n.servers[i])
	if isolated == nil {
		n.t.Fatalf("metaetcdtest: %s is stopped, or is a separate process", n.servers[i].name)
	}
	var peers []*etcdserver.EtcdServer
	for _, s := range n.servers {
		if peer := running(s); peer != nil && peer != isolated {
			isolated.CutPeer(peer.MemberID())
			peer.CutPeer(isolated.MemberID())
			peers = append(peers, peer)
		}
	}
	return func() {
		for _, peer := range peers {
			isolated.MendPeer(peer.MemberID())
			peer.MendPeer(isolated.MemberID())
		}
	}
}
