package ownership

import (
	"context"
	"slices"
	"strings"
	"sync/atomic"

	"github.com/prometheus/client_golang/prometheus"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/protobuf/proto"

	"github.com/metaetcd/metaetcd/tests/internal/phase"
	"github.com/metaetcd/metaetcd/tests/internal/workload"
)

// process is one process of the meta cluster, and what stands between it and its servers.
type process struct {
	*workload.Client
	metrics *prometheus.Registry
	end     func() // closes it
	pause   func() // ends its writing, and waits for what is under way

	trap   atomic.Pointer[trap]
	frozen atomic.Pointer[chan struct{}] // closed by the thaw
	dead   atomic.Bool
}

// step is a moment in what a process does: a request is about to be sent, or was carried out and the process has not heard of it.
type step struct {
	is    func(req any) bool
	after bool
}

// trap is what happens, once, when a process comes to a step.
type trap struct {
	step
	spring func()
}

// intercept is an etcdfake.Interceptor.
func (p *process) intercept(ctx context.Context, req proto.Message, do func() (proto.Message, error)) (proto.Message, error) {
	if err := p.pass(ctx, req, false); err != nil {
		return nil, err
	}
	resp, err := do()
	if err != nil {
		return nil, err
	}
	return resp, p.pass(ctx, req, true)
}

func (p *process) pass(ctx context.Context, req proto.Message, after bool) error {
	if t := p.trap.Load(); t != nil && t.after == after && t.is(req) && p.trap.CompareAndSwap(t, nil) {
		t.spring()
	}
	if thawed := p.frozen.Load(); thawed != nil {
		<-*thawed // however late it is then
	}
	if p.dead.Load() {
		<-ctx.Done()
		return ctx.Err()
	}
	return nil
}

// freezeAt returns what tells whether the process has come to a step, where it is frozen.
func (p *process) freezeAt(s step) (there func() bool) {
	var sprung atomic.Bool
	p.trap.Store(&trap{s, func() {
		p.freeze()
		sprung.Store(true)
	}})
	return sprung.Load
}

// freeze holds up all requests and answers of the process. Its timers and streams go on: tests/robustness stops these, too.
func (p *process) freeze() { p.frozen.CompareAndSwap(nil, new(make(chan struct{}))) }

func (p *process) thaw() {
	if thawed := p.frozen.Swap(nil); thawed != nil {
		close(*thawed)
	}
}

// count is the sum of the counters of a name that have these values among those of their labels.
func (p *process) count(name string, values ...string) (n int) {
	families, _ := p.metrics.Gather()
	for _, f := range families {
		for _, m := range f.GetMetric() {
			found := 0
			for _, l := range m.GetLabel() {
				if slices.Contains(values, l.GetValue()) {
					found++
				}
			}
			if f.GetName() == "metaetcd_"+name+"_total" && found == len(values) {
				n += int(m.GetCounter().GetValue())
			}
		}
	}
	return n
}

func (p *process) holds() bool {
	return p.count("clock_holds", "taken") > p.count("clock_holds", "left")
}

// puts recognises requests by the end of a record's name, and something in its value.
func puts(name, value string) func(req any) bool {
	return func(req any) bool {
		txn, _ := req.(*pb.TxnRequest)
		return slices.ContainsFunc(phase.Operations(txn.GetSuccess()), func(op *pb.RequestOp) bool {
			put := op.GetRequestPut()
			return strings.HasSuffix(string(put.GetKey()), name) && strings.Contains(string(put.GetValue()), value)
		})
	}
}

// around calls f with some of the steps before and after a kind of request.
func around(name string, is func(req any) bool, f func(name string, s step)) {
	for _, when := range some("before ", "after ") {
		f(when+name, step{is, when == "after "})
	}
}
