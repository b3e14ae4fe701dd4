package progress

import (
	"math/rand/v2"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/metaetcd/metaetcd"
	"github.com/metaetcd/metaetcd/internal/testutil/seed"
	"github.com/metaetcd/metaetcd/tests/internal/simnet"
)

const (
	// interruptedStarts is how many processes are starting when a server begins to hang.
	interruptedStarts = 4
)

// drawServers draws what only the servers show: their passwords, and when one hangs.
func (s *scenario) drawServers(random *rand.Rand) {
	s.password = seed.OneOf(random, simnet.NoPassword, simnet.NoPassword, simnet.BorrowedPassword, simnet.ConnectPassword)
	if simnet.NewOfLastRelease != nil { // Release 0.10 logs in for each copy of a keep-alive.
		s.password = simnet.NoPassword
	}
	for i := range s.faults {
		s.faults[i].interruptsStarts = s.faults[i].is(serverHangs) && random.IntN(3) > 0
	}
}

// beginStarts starts short-lived processes one after another, and returns while each is at
// another step. Each puts a key on every member, and lists a prefix.
func (tr *trial) beginStarts(f *fault) {
	for range interruptedStarts {
		p := tr.newProcess(f.process)
		// Each of several steps may have to leave the hung server.
		r := &request{name: "a start and the first requests", process: p, extra: startTrips*tr.trip() + simnet.HungServerDelay}
		tr.workers.Go(func() {
			defer close(p.closed)
			defer p.end()
			tr.track(r, func() error { return tr.visit(p) })
		})
		time.Sleep(tr.upTo(12 * tr.distance(f.process, f.cluster)))
	}
}

func (tr *trial) visit(p *process) error {
	c, err := metaetcd.New(p.ctx, p.cfg)
	if err != nil {
		return err
	}
	defer c.Close()
	for member := range tr.coordinator() {
		if _, err := c.Put(p.ctx, tr.keyOn(member, "visit"), "v"); err != nil {
			return err
		}
	}
	_, err = c.Get(p.ctx, "/anywhere/visit", clientv3.WithPrefix())
	return err
}
