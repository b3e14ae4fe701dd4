package translate

import (
	"bytes"
	"slices"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"go.etcd.io/etcd/pkg/v3/adt"
)

// checkOverlap rejects a transaction that puts a key twice, or puts and deletes
// it, within one branch and its nested transactions. The two branches of a
// nested transaction do not conflict with each other, because only one of them
// runs. etcd misses two cases, which are accepted here too and take effect in
// order:
//
//   - a delete with an open end ({0}), which etcd treats as an empty interval;
//   - a delete in a nested transaction that follows the nested transaction with
//     the put.
func checkOverlap(r *pb.TxnRequest) error {
	for _, branch := range branches(r) {
		if triviallyDisjoint(branch) {
			continue
		}
		if _, err := overlap(branch); err != nil {
			return err
		}
	}
	return nil
}

// triviallyDisjoint recognizes, without allocating, the common branches that
// have no conflict: one operation, or a few puts of different keys.
func triviallyDisjoint(ops []*pb.RequestOp) bool {
	const few = 8
	if len(ops) == 1 {
		return ops[0].GetRequestTxn() == nil
	}
	for i, op := range ops {
		put := op.GetRequestPut()
		if i == few || put == nil {
			return false
		}
		putsSameKey := func(o *pb.RequestOp) bool { return bytes.Equal(o.GetRequestPut().Key, put.Key) }
		if slices.ContainsFunc(ops[:i], putsSameKey) {
			return false
		}
	}
	return true
}

// allKeys is the interval that contains every key.
var allKeys = adt.NewStringAffineInterval("\x00", "")

// changes are the keys that a list of operations may put or delete.
type changes struct {
	puts map[string]struct{}
	dels adt.IntervalTree
}

// overlap collects the changes of a branch: first its deletes, then its nested
// transactions in order, then its puts. It checks each put against the changes
// collected before it.
func overlap(ops []*pb.RequestOp) (changes, error) {
	c := changes{puts: make(map[string]struct{}), dels: adt.NewIntervalTree()}
	for _, op := range ops {
		if d := op.GetRequestDeleteRange(); d != nil {
			c.del(d)
		}
	}
	for _, op := range ops {
		if t := op.GetRequestTxn(); t != nil {
			if err := c.nest(t); err != nil {
				return changes{}, err
			}
		}
	}
	for _, op := range ops {
		if p := op.GetRequestPut(); p != nil {
			if err := c.put(string(p.Key), nil); err != nil {
				return changes{}, err
			}
		}
	}
	return c, nil
}

func (c *changes) del(d *pb.DeleteRangeRequest) {
	interval := adt.NewStringAffinePoint(string(d.Key))
	if len(d.RangeEnd) != 0 {
		interval = adt.NewStringAffineInterval(string(d.Key), string(d.RangeEnd))
	}
	c.dels.Insert(interval, struct{}{})
}

// put records a put of key, and fails with etcd's ErrDuplicateKey if the key is already put or
// deleted. An earlier put does not count if it is in exclusive, the puts of the other branch of
// the same nested transaction, because only one branch runs.
func (c *changes) put(key string, exclusive map[string]struct{}) error {
	if _, twice := c.puts[key]; twice {
		if _, safe := exclusive[key]; !safe {
			return rpctypes.ErrGRPCDuplicateKey
		}
	}
	if c.dels.Intersects(adt.NewStringAffinePoint(key)) {
		return rpctypes.ErrGRPCDuplicateKey
	}
	c.puts[key] = struct{}{}
	return nil
}

// nest adds both branches of a nested transaction, of which only one will run.
func (c *changes) nest(t *pb.TxnRequest) error {
	success, err := overlap(t.Success)
	if err != nil {
		return err
	}
	failure, err := overlap(t.Failure)
	if err != nil {
		return err
	}
	for key := range success.puts {
		if err := c.put(key, nil); err != nil {
			return err
		}
	}
	for key := range failure.puts {
		if err := c.put(key, success.puts); err != nil {
			return err
		}
	}
	c.dels.Union(success.dels, allKeys)
	c.dels.Union(failure.dels, allKeys)
	return nil
}
