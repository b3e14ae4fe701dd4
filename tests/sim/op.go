package main

import (
	"fmt"
	"slices"
	"sort"
)

// readKind is the kind of a read-only operation.
type readKind int

const (
	noRead readKind = iota
	linearizableRead
	serializableRead
	pastRead   // at an older closed revision
	fencedRead // of one key, at a stamp of its own
)

// Action puts a key or deletes keys.
type Action struct {
	put  bool
	key  int
	val  int
	keys []int // the keys to delete
}

// Compare requires a field of a key to have a value.
type Compare struct {
	key, field int
	want       int64
}

// Op is a client's operation and its outcome.
type Op struct {
	id         int
	cmps       []Compare
	then, els  []Action
	pre, post  bool // it also reads before, or after, its writes
	excl       bool // exclusive: it needs the whole member at its stamp
	cross      bool // its keys may be on several members
	premise    Keys // a key of another member that it only compares; see proof.go
	inRange    Keys // compared keys that stand for a range, and so lock their whole member
	reads      Keys // the keys that a read, pre or post returns
	read       readKind
	rkey       int
	start, end int // the steps of the call and of the response

	done   bool // the client has its response
	rev    int64
	result []int64

	committed int // how many times; must not exceed 1
	T         int64
	evs       []Event
	locked    *State // the keys as its decision has read them; nil without a decision
}

func (op *Op) String() string {
	if op.read != noRead {
		return fmt.Sprint("read", int(op.read))
	}
	return fmt.Sprintf("cmps=%v then=%v else=%v pre=%v post=%v excl=%v cross=%v", op.cmps, op.then, op.els, op.pre, op.post, op.excl, op.cross)
}

// keys returns the keys that either branch compares or writes, in ascending
// order.
func (op *Op) keys() (ks []int) {
	for _, c := range op.cmps {
		ks = append(ks, c.key)
	}
	return sortedSet(append(ks, keysWrittenBy(op.actions())...))
}

// keysWrittenBy returns the keys that the actions put or delete.
func keysWrittenBy(actions []Action) (ks []int) {
	for _, a := range actions {
		if a.put {
			ks = append(ks, a.key)
		} else {
			ks = append(ks, a.keys...)
		}
	}
	return ks
}

// needs returns the keys that are needed to compute the result from a snapshot.
func (op *Op) needs() Keys {
	keys := keysOf(op.keys()...)
	if op.pre || op.post {
		keys |= op.reads
	}
	return keys
}

// actions returns the actions of both branches.
func (op *Op) actions() []Action { return append(slices.Clone(op.then), op.els...) }

// blind reports whether the operation is an unconditional put of one key.
func (op *Op) blind() bool {
	return len(op.cmps) == 0 && !op.excl && op.then[0].put && len(op.then) == 1
}

// succeeds reports whether all compares hold.
func (op *Op) succeeds(st *State) bool {
	for _, c := range op.cmps {
		if st[c.key].field(c.field) != c.want {
			return false
		}
	}
	return true
}

// branch returns the actions for an outcome of the compares.
func (op *Op) branch(succeeded bool) []Action {
	if succeeded {
		return op.then
	}
	return op.els
}

// eval defines the operation's meaning on a single store. It updates st, and
// returns the events and the result.
func (op *Op) eval(st *State, T int64) (evs []Event, result []int64) {
	ok := op.succeeds(st)
	result = append(result, 0)
	if ok {
		result[0] = 1
	}
	for i, a := range op.branch(ok) {
		if a.put {
			o := st[a.key]
			result = append(result, o.stamp, int64(o.val))
			n := KV{val: a.val, ver: o.ver + 1, stamp: T, create: o.create, nativeCreate: o.nativeCreate}
			if o.ver == 0 {
				n.create = T
			}
			st[a.key] = n
			evs = append(evs, Event{T: T, key: a.key, kv: n, op: i})
			continue
		}
		for _, k := range a.keys {
			if st[k].ver > 0 {
				result = append(result, int64(k), st[k].stamp)
				st[k] = KV{}
				evs = append(evs, Event{T: T, key: k, del: true, op: i, ranged: len(a.keys) > 1, span: keysOf(a.keys...)})
			}
		}
	}
	return evs, result
}

// try evaluates the operation on a copy of the state.
func (op *Op) try(st State, T int64) ([]Event, []int64) { return op.eval(&st, T) }

// withReads appends the reads of pre and post to a result.
func (op *Op) withReads(result []int64, before, after *State) []int64 {
	if op.pre {
		result = before.encode(result, op.reads)
	}
	if op.post {
		result = after.encode(result, op.reads)
	}
	return result
}

// sortedSet sorts a in place and removes duplicates.
func sortedSet(a []int) []int {
	sort.Ints(a)
	return slices.Compact(a)
}
