package bridge

import (
	"errors"
	"sync"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
)

// refusals paces the watches that are refused for lack of a leader. Kubernetes' watch
// cache retries them without backoff, and in process no network slows that loop. The
// zero value is ready to use. It is safe for concurrent use.
type refusals struct {
	mu     sync.Mutex
	recent map[watchedRange]chan struct{} // closed and removed after checkInterval
}

type watchedRange struct{ key, end string }

// note records that a watch has failed with err. If the same range was refused less
// than checkInterval ago, it returns a channel that is closed at the end of that
// interval. Otherwise it returns nil.
func (r *refusals) note(req *pb.WatchCreateRequest, err error) <-chan struct{} {
	if !errors.Is(err, rpctypes.ErrNoLeader) && !errors.Is(err, rpctypes.ErrGRPCNoLeader) {
		return nil
	}
	keys := watchedRange{string(req.Key), string(req.RangeEnd)}
	r.mu.Lock()
	defer r.mu.Unlock()
	if over, repeated := r.recent[keys]; repeated {
		return over
	}
	if r.recent == nil {
		r.recent = map[watchedRange]chan struct{}{}
	}
	r.recent[keys] = make(chan struct{})
	time.AfterFunc(checkInterval, func() {
		r.mu.Lock()
		defer r.mu.Unlock()
		close(r.recent[keys])
		delete(r.recent, keys)
	})
	return nil
}
