package metaetcdtest

import (
	"context"
	"errors"
	"fmt"
	"path/filepath"
	"time"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
)

// AddLearner adds a Raft learner to the running etcd cluster, and waits until the
// learner serves requests. The learner gets the highest server index. Clients that
// are opened afterwards have it among their endpoints. After Wipe, the learner
// restarts as a voting server.
//
// Call AddLearner from the test's own goroutine, while no other method of the node
// runs.
func (n *Node) AddLearner() {
	n.t.Helper()
	first := n.servers[0]
	s, err := newServer(fmt.Sprintf("%s-%d", n.name, len(n.servers)), filepath.Dir(first.dir))
	if err == nil {
		s.binary, s.joins = first.binary, true
		err = n.announceLearner(s)
		n.servers = append(n.servers, s)
	}
	if err != nil {
		n.t.Fatalf("metaetcdtest: add a learner to %s: %v", n.name, err)
	}
	n.StartServer(len(n.servers) - 1)
}

// announceLearner adds s to the cluster's membership. Etcd rejects that as
// unhealthy until its servers have been connected for a few seconds.
func (n *Node) announceLearner(s *server) error {
	ctx, cancel := context.WithTimeout(context.Background(), startTimeout)
	defer cancel()
	cli := n.dial(n.t, rootUser, n.direct()...)
	defer func() { _ = cli.Close() }()
	tick := time.NewTicker(pollInterval)
	defer tick.Stop()
	for {
		_, err := cli.MemberAddAsLearner(ctx, []string{"http://" + s.peer.Addr()})
		if !errors.Is(err, rpctypes.ErrUnhealthy) {
			return err
		}
		<-tick.C
	}
}
