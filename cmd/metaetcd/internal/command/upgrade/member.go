package upgrade

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"slices"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/metaetcd/metaetcd/internal/etcd/request"
	"github.com/metaetcd/metaetcd/internal/etcd/wire"
	"github.com/metaetcd/metaetcd/internal/format"
)

// phase says how far a member is upgraded.
type phase int

const (
	empty    phase = iota // no topology record
	original              // format 1
	frozen                // an upgrade has begun
	current               // a format that this version opens
)

const (
	// keyProgress names the progress record, which only a frozen member has.
	keyProgress = "\x00upgrade"

	// frozenFence is put in front of a frozen member's fence. The result sorts
	// above every epoch, so the guard of every new write fails. It also cannot
	// be parsed, so a process of format 1 that sees it stops permanently.
	frozenFence = "\xffupgrade"
)

var errTakenOver = errors.New("another upgrade is working on the member")

// progress says which spool a member is upgraded from and which step is next.
type progress struct {
	spool string
	step  int64
}

func (p progress) encode() []byte { return fmt.Appendf(nil, "%s %d", p.spool, p.step) }

func parseProgress(b []byte) (p progress, err error) {
	if _, err := fmt.Sscanf(string(b), "%s %d", &p.spool, &p.step); err != nil {
		return p, fmt.Errorf("%w: progress of the upgrade: %w", format.ErrMalformed, err)
	}
	return p, nil
}

// member is a member and its last known state.
type member struct {
	cluster
	client *clientv3.Client
	index  int

	phase       phase
	rev         int64                 // member revision at which it was inspected
	topology    format.TopologyRecord // as it is after the upgrade
	rawTopology []byte                // as it was inspected
	progress    progress
}

// freeze stops all writers of format 1 and assigns the member to a spool. It
// takes over a member that another upgrade has frozen but not begun to rewrite.
func (m *member) freeze(ctx context.Context, spool string) error {
	start := progress{spool: spool}
	if m.phase == frozen {
		return m.advance(ctx, start, nil)
	}
	old, err := parseOldTopology(m.rawTopology)
	if err != nil {
		return err
	}
	old.Upgrading = true
	marked, err := old.encode()
	if err != nil {
		return err
	}
	for {
		values, _, err := m.get(ctx, format.KeyTopology, format.KeyFence, keyProgress)
		switch {
		case err != nil:
			return err
		case bytes.Equal(values[2], start.encode()):
			m.phase, m.progress = frozen, start
			return nil
		case !bytes.Equal(values[0], m.rawTopology):
			return errTakenOver
		}
		if _, _, err := format.ParsePair(values[1]); err != nil {
			return fmt.Errorf("fence: %w", err)
		}
		_, err = m.Txn(ctx, &pb.TxnRequest{
			Compare: []*pb.Compare{
				request.ValueIs([]byte(format.KeyTopology), m.rawTopology),
				request.ValueIs([]byte(format.KeyFence), values[1]),
			},
			Success: []*pb.RequestOp{
				request.Set(format.KeyTopology, marked),
				request.Set(format.KeyFence, slices.Concat([]byte(frozenFence), values[1])),
				request.Set(keyProgress, start.encode()),
			},
		})
		if err != nil {
			return err
		}
	}
}

// runStep runs the member's next step.
func (m *member) runStep(ctx context.Context, s step) error {
	if s.compact {
		if err := m.compact(ctx); err != nil {
			return err
		}
	}
	return m.advance(ctx, progress{m.progress.spool, m.progress.step + 1}, s.ops)
}

// advance runs ops and changes the progress record in one transaction.
func (m *member) advance(ctx context.Context, next progress, ops []*pb.RequestOp) error {
	key := []byte(keyProgress)
	resp, err := m.Txn(ctx, &pb.TxnRequest{
		Compare: []*pb.Compare{request.ValueIs(key, m.progress.encode())},
		Success: append(nest(ops), request.Set(key, next.encode())),
		Failure: []*pb.RequestOp{request.Range(&pb.RangeRequest{Key: key})},
	})
	if err != nil {
		return err
	}
	if !resp.Succeeded {
		// An earlier attempt may have committed without a response.
		kvs := resp.Responses[0].GetResponseRange().Kvs
		if len(kvs) == 0 || !bytes.Equal(kvs[0].Value, next.encode()) {
			return errTakenOver
		}
	}
	m.progress = next
	return nil
}

// compact drops the member's history before the previous step. It waits until
// the space is free, which may take longer than other requests are given.
func (m *member) compact(ctx context.Context) error {
	found, err := m.Range(ctx, &pb.RangeRequest{Key: []byte(keyProgress)})
	if err != nil {
		return err
	}
	if len(found.Kvs) == 0 || !bytes.Equal(found.Kvs[0].Value, m.progress.encode()) {
		return nil // the step is done, or the member is taken over: advance finds out
	}
	err = wire.WhileTransient.Do(ctx, func(ctx context.Context) error {
		_, err := m.KV.Compact(ctx, &pb.CompactionRequest{Revision: found.Kvs[0].ModRevision, Physical: true})
		return err
	})
	if errors.Is(err, rpctypes.ErrGRPCCompacted) {
		return nil
	}
	return err
}

// publish replaces the topology record and removes the progress record.
func (m *member) publish(ctx context.Context, t format.TopologyRecord) error {
	key := []byte(format.KeyTopology)
	resp, err := m.Txn(ctx, &pb.TxnRequest{
		Compare: []*pb.Compare{request.ValueIs([]byte(keyProgress), m.progress.encode())},
		Success: []*pb.RequestOp{request.Set(key, t.Encode()), deleteKey([]byte(keyProgress))},
		Failure: []*pb.RequestOp{request.Txn(&pb.TxnRequest{Compare: []*pb.Compare{request.ValueIs(key, t.Encode())}})},
	})
	if err == nil && !resp.Succeeded && !resp.Responses[0].GetResponseTxn().Succeeded {
		return errTakenOver
	}
	return err
}

// nestWidth is the length of a nested list of operations. etcd charges
// --max-txn-ops for the longest list of each level. Three levels and the
// progress record cost 19, and metaetcd requires at least 20 of every member.
const nestWidth = 6

// maxStepOps is how many operations fit into one step.
const maxStepOps = nestWidth * nestWidth * nestWidth

// nest groups operations into nested transactions of at most nestWidth each.
func nest(ops []*pb.RequestOp) []*pb.RequestOp {
	for len(ops) > nestWidth {
		var outer []*pb.RequestOp
		for group := range slices.Chunk(ops, nestWidth) {
			outer = append(outer, request.Txn(&pb.TxnRequest{Success: group}))
		}
		ops = outer
	}
	return ops
}
