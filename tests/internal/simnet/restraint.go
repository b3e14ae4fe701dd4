package simnet

import (
	"context"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/metaetcd/metaetcd/internal/testutil/etcdfake"
)

const (
	// mostLoginsAtOnce limits one client in every test. A borrowed client logs in for each watch stream.
	mostLoginsAtOnce = 16
	// writesToFindAHungServer is how many writes a client may lose to a hung server before it
	// avoids that server for DetourTime. Each worker may lose one more.
	writesToFindAHungServer = 12
	// DetourTime is how long a client avoids a server that it has found hung.
	DetourTime = 10 * time.Second
)

// restraint observes what one client asks of its cluster.
type restraint struct {
	t          *testing.T
	loggingIn  atomic.Int64
	stormed    atomic.Bool
	unanswered atomic.Int64 // transactions that write, and that are under way or were given up
}

func (e *Etcd) newRestraint(t *testing.T) *restraint {
	e.mu.Lock()
	defer e.mu.Unlock()
	e.clients = append(e.clients, &restraint{t: t})
	return e.clients[len(e.clients)-1]
}

func (r *restraint) observe(
	ctx context.Context, method string, req, reply any, conn *grpc.ClientConn, invoke grpc.UnaryInvoker, opts ...grpc.CallOption,
) (err error) {
	switch req := req.(type) {
	case *pb.AuthenticateRequest:
		defer r.loggingIn.Add(-1)
		if r.loggingIn.Add(1) > mostLoginsAtOnce && !r.stormed.Swap(true) {
			r.t.Errorf("a client has more than %d logins under way", mostLoginsAtOnce)
		}
	case *pb.TxnRequest:
		if etcdfake.Writes(req) {
			r.unanswered.Add(1)
			defer func() {
				if code := status.Code(err); code != codes.Canceled && code != codes.DeadlineExceeded {
					r.unanswered.Add(-1)
				}
			}()
		}
	}
	return invoke(ctx, method, req, reply, conn, opts...)
}

// ExpectDetours is called when one of the servers begins to hang. The returned function fails the
// test if a client has kept sending writes to that server. It returns the most that any has lost.
func (e *Etcd) ExpectDetours(workers int) (check func() int64) {
	began := time.Now()
	before := map[*restraint]int64{}
	e.mu.Lock()
	defer e.mu.Unlock()
	for _, r := range e.clients {
		before[r] = r.unanswered.Load()
	}
	return func() (most int64) {
		allowed := int64(workers) + int64(1+time.Since(began)/DetourTime)*writesToFindAHungServer
		e.mu.Lock()
		defer e.mu.Unlock()
		for _, r := range e.clients {
			lost := r.unanswered.Load() - before[r]
			assert.LessOrEqual(r.t, lost, allowed, "writes that a client has sent to the hung server of %s", e.Config().Name)
			most = max(most, lost)
		}
		return most
	}
}
