package topology

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"math"
	"slices"
	"sync"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"

	"github.com/metaetcd/metaetcd/internal/clock"
	"github.com/metaetcd/metaetcd/internal/cluster/request"
	"github.com/metaetcd/metaetcd/internal/cluster/wire"
	"github.com/metaetcd/metaetcd/internal/format"
)

// rpcTimeout bounds one request.
const rpcTimeout = 10 * time.Second

// view is what one look at all clusters showed.
type view struct {
	coordinator clock.Inspection
	members     []memberView // in the order of names
}

type memberView struct {
	etcdID  uint64
	topo    *format.TopologyRecord // nil: none; of another format: the Format alone
	epoch   int64                  // that the member was raised to
	foreign []byte                 // without topo and filling: a key that no interrupted creation left; nil: none
	filling *format.ImportRecord   // nil: its keys are its own
	missing error                  // not nil: it did not answer, and nothing is known of it
}

// awayAfter is how long members that do not answer are waited for, where others know the topology. A connection that broke may take a few seconds.
const awayAfter = 3 * time.Second

// look reads the coordinator, then the members. The order matters: a clock that is seen was created after the last
// topology record.
func (o *opening) look(ctx context.Context) (*view, error) {
	v := &view{members: make([]memberView, len(o.members))}
	err := requireVersion(ctx, "", o.version)
	if err != nil {
		return nil, err
	}
	if v.coordinator, err = clock.Inspect(ctx, o.coordinator, 0); err != nil {
		if foreign, ok := errors.AsType[*clock.ForeignCoordinatorError](err); ok {
			return nil, &Error{Kind: errCoordinatorNotEmpty, Got: fmt.Sprintf("the key %q", foreign.Key)}
		}
		return nil, err
	}
	return v, o.lookAtMembers(ctx, v)
}

// lookAtMembers completes a view. Members that do not answer are missing in it, if they may be.
func (o *opening) lookAtMembers(ctx context.Context, v *view) error {
	ctx, cancel := context.WithCancel(ctx)
	var asked sync.WaitGroup
	defer asked.Wait()
	defer cancel()
	type answer struct {
		member int
		view   memberView
		err    error
	}
	answers := make(chan answer, len(o.members))
	for i, m := range o.members {
		v.members[i].missing = fmt.Errorf("metaetcd: member %s: %w", m.Name, context.DeadlineExceeded)
		asked.Go(func() {
			err := requireVersion(ctx, m.Name, m.Version)
			a := answer{member: i}
			if err == nil {
				a.view, err = lookAt(ctx, m.KV)
				err = wire.Name(m.Name, err)
			}
			a.err = err
			answers <- a
		})
	}
	patience := time.NewTimer(awayAfter) // for each look: one member may have refused earlier ones, and the others answer again
	defer patience.Stop()
	for range o.members {
		var late <-chan time.Time
		if o.without && v.known() {
			late = patience.C
		}
		select {
		case a := <-answers:
			if a.err != nil && !transient(a.err) {
				return a.err
			}
			v.members[a.member] = a.view
			v.members[a.member].missing = a.err
		case <-late:
			return o.settleMissing(v)
		}
	}
	return o.settleMissing(v)
}

// known reports whether the topology can be taken from the members that have answered: the meta cluster has a clock, so that its creation is
// complete.
func (v *view) known() bool {
	return v.coordinator.Cluster != 0 && slices.ContainsFunc(v.members, func(m memberView) bool { return m.topo != nil })
}

// settleMissing notes which members are missing, and fails if they may not be, or not yet.
func (o *opening) settleMissing(v *view) error {
	o.missing = nil
	for i, m := range v.members {
		if m.missing == nil {
			continue
		}
		if !o.without || !v.known() || time.Since(o.begun) < awayAfter {
			return m.missing
		}
		o.missing = append(o.missing, i)
	}
	return nil
}

func lookAt(ctx context.Context, kv pb.KVClient) (memberView, error) {
	for {
		resp, err := read(ctx, kv, &pb.RangeRequest{Key: []byte(format.KeyTopology)}, &pb.RangeRequest{Key: []byte(format.KeyFence)}, &pb.RangeRequest{Key: []byte(format.KeyImport)})
		if err != nil {
			return memberView{}, err
		}
		m := memberView{etcdID: resp.Header.ClusterId}
		if found := resp.Responses[2].GetResponseRange().Kvs; len(found) > 0 {
			filling, err := format.ParseImport(found[0].Value)
			if err != nil {
				return m, err
			}
			m.filling = &filling
		}
		if topo := resp.Responses[0].GetResponseRange().Kvs; len(topo) > 0 {
			err = m.parse(topo[0].Value, resp.Responses[1].GetResponseRange())
			return m, err
		}
		if m.filling != nil {
			return m, nil
		}
		if empty, err := m.lookForForeignKeys(ctx, kv); empty || err != nil {
			return m, err
		}
	}
}

func (m *memberView) parse(topology []byte, fence *pb.RangeResponse) error {
	topo, err := format.ParseTopology(topology)
	m.topo = &topo
	switch {
	case errors.Is(err, format.ErrTopologyFormat): // nothing else can be trusted; check says so
		return nil
	case err != nil:
		return err
	case len(fence.Kvs) == 0:
		return fmt.Errorf("%w: there is a topology and no fence", format.ErrMalformed)
	}
	m.epoch, _, err = format.ParsePair(fence.Kvs[0].Value)
	return err
}

// lookForForeignKeys looks for what would make an etcd without a topology record not ours to use: anything but records
// as creation writes them. It returns false if there is a topology record by now.
func (m *memberView) lookForForeignKeys(ctx context.Context, kv pb.KVClient) (bool, error) {
	user := []byte(format.FirstUserKey)
	resp, err := read(ctx, kv,
		&pb.RangeRequest{Key: user, RangeEnd: []byte{0}, KeysOnly: true, Limit: 1},
		&pb.RangeRequest{Key: []byte{format.Reserved}, RangeEnd: user})
	if err != nil {
		return false, err
	}
	if kvs := resp.Responses[0].GetResponseRange().Kvs; len(kvs) > 0 {
		m.foreign = kvs[0].Key
	}
	for _, kv := range resp.Responses[1].GetResponseRange().Kvs {
		kind := format.KindOf(kv.Key)
		if kind == format.KindTopology {
			return false, nil
		}
		if initial, ok := initialValue(kind, 1); !ok || !bytes.Equal(initial, kv.Value) {
			m.foreign = kv.Key
		}
	}
	return true, nil
}

// read reads ranges of one moment. All slot clocks of a member may be more than gRPC's default limit.
func read(ctx context.Context, kv pb.KVClient, ranges ...*pb.RangeRequest) (*pb.TxnResponse, error) {
	ctx, cancel := context.WithTimeout(ctx, rpcTimeout)
	defer cancel()
	req := &pb.TxnRequest{}
	for _, r := range ranges {
		req.Success = append(req.Success, request.Range(r))
	}
	return kv.Txn(ctx, req, grpc.MaxCallRecvMsgSize(math.MaxInt32))
}
